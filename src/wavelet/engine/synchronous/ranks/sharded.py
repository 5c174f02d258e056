"""Runs batches under FSDP2, where every forward communicates, so all ranks must make the same decisions.

The ranks vote before each batch, and it runs in the first of these ways that all can take:

1. Under a budget the batch stays whole, and the weights are never all gathered at once. What does not fit runs as
   microbatches inside each FSDP unit.
2. The batch stays whole and skips tokens, and FSDP2 works as it does without Wavelet.
3. The weights are gathered once, each rank runs its own microbatches, and the gradient is reduce-scattered once.
4. The batch stays whole, and uses the fast kernels.
5. The batch runs as in the plain loop.

Under a budget or with a fast path, the ranks also vote after each attempt, and all repeat the batch if one must.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.wrappers import can_gather, kept_gathered, reduce_gathered, reduces_each_backward
from wavelet.decisions.faults import is_own_fault
from wavelet.decisions.refusal import Code, Feature, Refusal, Scope
from wavelet.devices.gradients import Gradients
from wavelet.engine.runner.choosing.choice import MAX_KINDS, BatchChoice
from wavelet.engine.runner.choosing.fast_paths import FastChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.rewritten import RewrittenOperators
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.engine.synchronous.ranks.gathering import Gathering
from wavelet.exchange.counts import agreed, offer
from wavelet.exchange.transport.fsdp import sum_over_shards
from wavelet.model.graph import Graph
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split
from wavelet.waves.memory.plan import BudgetError

_SKIPS = Refusal(Code.COMMUNICATES, "under FSDP a batch that skips tokens stays whole")
_UNDER_BUDGET = Refusal(Code.COMMUNICATES, "FSDP gathers each unit for the whole batch")
_UNGATHERED = Refusal(Code.COMMUNICATES, "FSDP communicates during the backward")
_IDLE_ELSEWHERE = Refusal(Code.OTHER_RANK, "another rank does without the fast path")
_FAILED_ELSEWHERE = Refusal(
    Code.OTHER_RANK, "the fast path has failed on another rank", Feature.TOKENS, Scope.UNTIL_RETRY
)


class Sharding:
    """The collectives with which the ranks of a sharded model vote, and the state that lasts between batches."""

    def __init__(self, model: Model) -> None:
        self._shard = next(parameter for parameter in model.parameters if hasattr(parameter, "device_mesh"))
        self.gathering = Gathering()

    def peers(self, runner: Runner, context: BatchContext, on_begin: Callable[[], None] | None) -> ShardedPeers:
        """Return the hooks through which the attempts at one batch communicate."""
        return ShardedPeers(self, runner, context, on_begin)

    def on_any_rank(self, flag: bool) -> bool:
        """Return whether ``flag`` is true on any rank. This is a collective, so all ranks must call it."""
        return bool(sum_over_shards(torch.tensor(float(flag)), self._shard))

    def weigh(self, weight: float, counts: dict[str, float]) -> tuple[float, float]:
        """Return the loss weight of this rank's batch, and the mean loss weight over the ranks. This is a collective.

        Args:
            weight: The loss weight to use if the ranks have no count in common.
            counts: The counts that this rank's loss may be a mean over, such as its target tokens, by name. If all
                ranks have a count of the same name, each rank's own value of that count is its loss weight.
        """
        offered = offer(counts)
        sums = sum_over_shards(torch.cat([offered.new_tensor([weight, 1]), offered]), self._shard)
        total, num_ranks = sums[:2].tolist()
        weight, total = agreed(offered, sums[2:], num_ranks) or (weight, total)
        return weight, total / num_ranks

    def state_dict(self) -> dict[str, Any]:
        """Return the entries to add to the runner's saved decisions."""
        return {"gathering": self.gathering.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. States from earlier releases lack these entries."""
        self.gathering = Gathering.from_state(state["gathering"]) if state.get("gathering") else Gathering()


class _Mode(Enum):
    """How a batch runs. The numbers refer to the list in the module's docstring."""

    BUDGET = auto()  # way 1
    SKIPPING = auto()  # way 2
    GATHERED = auto()  # way 3
    WHOLE = auto()  # way 4 if every rank can use some fast kernel, and otherwise way 5
    FREE = auto()  # neither gathering nor a fast path is possible, so there is no vote and the chooser decides


class ShardedPeers(Peers):
    """Makes the ranks of an FSDP2 model agree on how one batch runs, and on whether to repeat it.

    The methods are listed in the order in which the runner calls them. Their argument ``retry`` holds the features that
    this rank has given up for the batch.

    Args:
        on_begin: A callback that runs once, before the weights are gathered or the first attempt starts, or None.
    """

    def __init__(
        self, sharding: Sharding, runner: Runner, context: BatchContext, on_begin: Callable[[], None] | None
    ) -> None:
        super().__init__(on_begin)
        self._sharding = sharding
        self._gathering = sharding.gathering
        self._runner = runner
        self._context = context
        self._model = context.model
        self._has_fixed_microbatches = context.tuning.microbatches != "auto"
        self._stack = ExitStack()
        self._mode = _Mode.FREE
        self._fast = FastChoice()
        self._why_not_split = self._gathering.refusal
        self._is_first_choice = True
        self._has_voted_on_choice = False

    @contextmanager
    def batch(self, retry: Retry) -> Iterator[None]:
        """Vote on how the batch runs, and surround all its attempts. Gathered weights are released at the end."""
        with self._stack:
            self._mode = self._decide(retry)
            yield

    def imposed_choice(self, retry: Retry) -> BatchChoice | None:
        """Before each attempt, return the choice that follows from the vote, or None if this rank chooses by itself."""
        self._has_voted_on_choice = False
        if self._mode is _Mode.BUDGET:
            return self._whole_with_fast_path(_UNDER_BUDGET, retry)
        if not self._is_first_choice or self._mode is _Mode.FREE:
            return None
        if self._mode is _Mode.SKIPPING:
            return self._whole_with_fast_path(_SKIPS, retry)
        if self._mode is _Mode.GATHERED:
            return self._runner.chooser.choose(self._context, retry)
        return self._whole_with_fast_path(self._why_not_split, retry)

    def agree_on(self, choice: BatchChoice) -> BatchChoice:
        """Once this rank has chosen, return the choice to run. The batch stays whole if a rank objects to gathering."""
        is_first = self._is_first_choice
        self._is_first_choice = False
        if self._mode is _Mode.BUDGET:  # each rank plans by itself, and none starts unless all can
            self._has_voted_on_choice = True
            if self._sharding.on_any_rank(False):  # a rank that could not plan votes True in `abandon_choice`
                raise BudgetError("another rank could not plan its batch within the budget; its error says why.")
        elif self._mode is _Mode.GATHERED and is_first:
            needs_vote = not self._has_fixed_microbatches
            if needs_vote and self._vote_finds_objection(self._gathering.objection_to(choice, self._model)):
                self._stack.close()
                self._mode = _Mode.WHOLE
                return self._whole(self._gathering.refusal, self._fast)
            self._gathering.note_success()
        elif self._mode is _Mode.FREE and is_first and not choice.split.is_whole:
            self._stack.enter_context(kept_gathered(self._model.module))  # or each microbatch would gather again
        return choice

    def abandon_choice(self) -> None:
        """Under a budget, tell the ranks that wait in `agree_on` that this rank could not plan its batch."""
        if self._mode is _Mode.BUDGET and not self._has_voted_on_choice:
            self._sharding.on_any_rank(True)

    def inspect(self, loss: Tensor) -> None:
        """Before the last backward, measure a whole batch's activations, which decide whether gathering will fit."""
        if self._mode is _Mode.WHOLE and not self._gathering.wait:  # no backoff is left, so the next batch tries
            self._gathering.note_activations(Graph(loss).activation_bytes(), self._context.elements)

    def failure_of_any(self, failure: Refusal | None) -> Refusal | None:
        """After an attempt, vote on repeating it. Return the refusal for the repeat, or None if there is no repeat."""
        may_be_repeated = self._mode is _Mode.BUDGET or self._fast.path is not None
        if not may_be_repeated or not self._sharding.on_any_rank(failure is not None):
            return None
        if failure is not None and failure.feature.is_part_of_fast_path:
            return failure.of(Feature.TOKENS)
        # Under a budget a rank that has not failed plans again, and may go on skipping.
        return (failure or _FAILED_ELSEWHERE).of(Feature.PLAN if self._mode is _Mode.BUDGET else Feature.TOKENS)

    def finish(self, correction: Gradients | None) -> None:
        """After the last attempt, reduce-scatter the gradient of the gathered weights, if they were gathered."""
        if self._mode is _Mode.GATHERED:
            reduce_gathered(self._model.module)

    def _decide(self, retry: Retry) -> _Mode:
        """Vote on the way in which the batch runs, and gather the weights if it needs that."""
        has_budget = self._runner.planner is not None
        if has_budget and not reduces_each_backward(self._model.module):
            raise ValueError(
                "under a budget FSDP2 must reduce the gradient in every backward, since it would otherwise hold "
                "all of it: leave set_requires_gradient_sync(False) out."
            )
        self._model.refresh()
        may_have_fast_path = self._may_have_fast_path()
        if may_have_fast_path and not self._runner.chooser.fast_paths.against_skipping(self._context):
            self._vote_on_skipping(retry)
        if has_budget:
            return _Mode.BUDGET
        if self._fast.path is not None:
            self._runner.keep_freed_memory()  # the runner does not call this for an imposed choice
            return _Mode.SKIPPING

        may_gather = self._may_gather()
        if may_gather and self._try_to_gather():
            return _Mode.GATHERED
        self._why_not_split = self._model.batch_norm() or (self._gathering.refusal if may_gather else _UNGATHERED)
        if may_have_fast_path:
            self._vote_on_kernels(retry)
        return _Mode.WHOLE if may_gather or may_have_fast_path else _Mode.FREE

    def _try_to_gather(self) -> bool:
        """Gather the weights and return True, unless a vote is against it. Fixed ``microbatches=`` need no vote."""
        self._runner.keep_freed_memory()
        # Run ``on_begin`` first. It may move earlier gradients into the shards' ``.grad``, which gathering hides.
        self.begin()
        self._gathering.note_batch(self._context.elements)
        if not self._has_fixed_microbatches and not self._agree_to_gather():
            return False
        self._stack.enter_context(self._model.gathered())
        return True

    def _may_gather(self) -> bool:
        """Whether gathering is an option. On a GPU it is not by default, since FSDP2 overlaps communication there."""
        count = self._context.tuning.microbatches
        may_split = self._model.device.type == "cpu" and not self._model.batch_norm()
        is_wanted = may_split if count == "auto" else count > 1
        # ``released`` is set if the run was resumed from an earlier release, whose way of splitting it must keep.
        return is_wanted and self._runner.released is None and can_gather(self._model.module)

    def _agree_to_gather(self) -> bool:
        """Vote on gathering, and return True if no rank expects it to take too much memory.

        After repeated objections the ranks back off: for a growing number of batches this returns False without a vote.
        """
        if not self._gathering.take_turn():
            return False
        return not self._vote_finds_objection(self._gathering.objection_before(self._model))

    def _vote_finds_objection(self, objection: Refusal | None) -> bool:
        """Vote on gathering, and return whether any rank objects."""
        if not self._sharding.on_any_rank(objection is not None):
            return False
        self._gathering.note_objection(objection)
        return True

    def _may_have_fast_path(self) -> bool:
        """Whether the options and the model allow a whole batch a fast path. All ranks get the same answer."""
        stays_whole = not self._context.tuning.forces_microbatches or self._runner.planner is not None
        if not stays_whole or self._runner.released is not None or self._model.wrappers:
            return False
        return self._model.device.type == "cpu" and self._context.tuning.has_fast_path

    def _vote_on_skipping(self, retry: Retry) -> None:
        """Choose a fast path that skips tokens, if every rank's batch can skip."""
        fast_paths = self._runner.chooser.fast_paths
        if self._sharding.on_any_rank(bool(self._objects_to_fast_path() or fast_paths.obstacle(self._context, retry))):
            return
        try:
            fast_paths.check_if_due(self._context, retry)
        except Exception as error:
            if not is_own_fault(error):
                raise
            retry.note_fault(error)  # the verdict now refuses, which the other ranks learn below
        verdict = fast_paths.verdicts[self._context.kind]
        verdict.checks.count_batch()
        if self._sharding.on_any_rank(verdict.refusal is not None):
            unskipped = verdict.refusal or _FAILED_ELSEWHERE
            self._fast = FastChoice(refusals={Feature.TOKENS: unskipped}, unskipped=unskipped)
        else:
            self._fast = fast_paths.with_skipping(self._context, retry)

    def _vote_on_kernels(self, retry: Retry) -> None:
        """Choose the fast kernels for a whole batch, if every rank can use some."""
        fast_paths = self._runner.chooser.fast_paths
        fast = self._fast
        if not self._objects_to_fast_path():
            unskipped = fast.unskipped or fast_paths.against_skipping(self._context) or self._why_not_split
            whole = Split.whole(self._context.batch, self._why_not_split)
            fast = fast_paths.without_skipping(self._context, whole, retry, unskipped)._replace(
                unskipped=fast.unskipped
            )
        if self._sharding.on_any_rank(fast.path is None) and fast.path is not None:
            fast = fast._replace(
                path=None, refusals={**fast.refusals, **dict.fromkeys(fast.path.parts, _IDLE_ELSEWHERE)}
            )
        if fast.path is not None:
            self._runner.keep_freed_memory()
        self._fast = fast

    def _objects_to_fast_path(self) -> bool:
        """Whether this rank cannot use a fast path, whatever a check or an audit would show."""
        context, model = self._context, self._model
        fast_paths = self._runner.chooser.fast_paths
        if context.kind not in fast_paths.verdicts and len(fast_paths.verdicts) >= MAX_KINDS:
            return True
        if fast_paths.is_tiny(context) or not reduces_each_backward(model.module):
            return True
        return model.needs_own_backward() is not None

    def _whole_with_fast_path(self, refusal: Refusal, retry: Retry) -> BatchChoice:
        """Return a choice that keeps the batch whole, with the parts of the fast path that have not been given up.

        A budget's planner must neither split this batch nor change its fast path.
        """
        fast = self._fast.path
        given_up = retry.refusals.get(Feature.TOKENS)
        choice = self._whole(refusal, self._fast._replace(unskipped=given_up or self._fast.unskipped))
        if fast is None or (given_up and fast.skips):
            return choice
        parts = {*fast.parts} - retry.refusals.keys()
        return choice._replace(features=(RewrittenOperators(replace(fast, parts=parts)),)) if parts else choice

    def _whole(self, refusal: Refusal, fast: FastChoice) -> BatchChoice:
        choice = BatchChoice.plain(self._context.batch, refusal)
        return choice._replace(split=fast.explained_in(choice.split), refusals=fast.refusals)
