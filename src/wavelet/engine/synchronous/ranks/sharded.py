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
from wavelet.devices.gradients import Gradients
from wavelet.engine.synchronous.choosing.choice import MAX_KINDS, BatchChoice
from wavelet.engine.synchronous.choosing.fast_paths import FastChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.features.rewritten import RewrittenOperators
from wavelet.engine.synchronous.model import Model
from wavelet.engine.synchronous.ranks.gathering import Gathering
from wavelet.engine.synchronous.ranks.peers import Peers
from wavelet.engine.synchronous.runner import Runner
from wavelet.exchange.counts import agreed, offer
from wavelet.exchange.transport.fsdp import sum_over_shards
from wavelet.waves.faults import is_own_fault
from wavelet.waves.graph import Graph
from wavelet.waves.memory.plan import BudgetError
from wavelet.waves.microbatches.retry import Retry
from wavelet.waves.microbatches.split import Split
from wavelet.waves.refusal import Code, Feature, Refusal, Scope

_SKIPS = Refusal(Code.COMMUNICATES, "under FSDP a batch that skips tokens stays whole")
_UNDER_BUDGET = Refusal(Code.COMMUNICATES, "FSDP gathers each unit for the whole batch")
_UNGATHERED = Refusal(Code.COMMUNICATES, "FSDP communicates during the backward")
_IDLE_ELSEWHERE = Refusal(Code.OTHER_RANK, "another rank does without the fast path")
_FAILED_ELSEWHERE = Refusal(
    Code.OTHER_RANK, "the fast path has failed on another rank", Feature.TOKENS, Scope.UNTIL_RETRY
)


class Sharding:
    """The collectives with which the ranks of a sharded model vote, and the state that lasts between batches.

    Attributes:
        gathering: The state that decides whether all weights are gathered, so that a batch can run as microbatches.
    """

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
        """Return the weight of this rank's batch, and the mean weight over the ranks.

        If the ranks agree on one of the ``counts``, such as the number of target tokens, it replaces ``weight``.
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
    """How a batch runs. `WHOLE` covers ways 4 and 5 of the module's docstring, and `FREE` leaves it to the chooser."""

    BUDGET = auto()
    SKIPPING = auto()
    GATHERED = auto()
    WHOLE = auto()
    FREE = auto()


class ShardedPeers(Peers):
    """Makes the ranks of an FSDP2 model agree on how one batch runs, and on whether to repeat it.

    The ``runner`` calls these hooks around its attempts at the batch in ``context``, in the order that `Peers`
    documents. Their ``retry`` holds the features that this rank has given up for the batch.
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
        self._is_count_given = context.tuning.microbatches != "auto"
        self._stack = ExitStack()
        self._mode = _Mode.FREE
        self._fast = FastChoice()
        self._unsplit = self._gathering.refusal
        self._is_first_choice = True
        self._has_voted_on_choice = False

    @contextmanager
    def batch(self, retry: Retry) -> Iterator[None]:
        with self._stack:
            self._mode = self._decide(retry)
            yield

    def imposed_choice(self, retry: Retry) -> BatchChoice | None:
        self._has_voted_on_choice = False
        if self._mode is _Mode.BUDGET:
            return self._whole_with_fast_path(_UNDER_BUDGET, retry)
        if not self._is_first_choice or self._mode is _Mode.FREE:
            return None
        if self._mode is _Mode.SKIPPING:
            return self._whole_with_fast_path(_SKIPS, retry)
        if self._mode is _Mode.GATHERED:
            return self._runner.chooser.choose(self._context, retry)
        return self._whole_with_fast_path(self._unsplit, retry)

    def agree_on(self, choice: BatchChoice) -> BatchChoice:
        is_first = self._is_first_choice
        self._is_first_choice = False
        if self._mode is _Mode.BUDGET:  # each rank plans by itself, and none starts unless all can
            self._has_voted_on_choice = True
            if self._sharding.on_any_rank(False):
                raise BudgetError("another rank could not plan its batch within the budget; its error says why.")
        elif self._mode is _Mode.GATHERED and is_first:
            if not self._is_count_given and self._any_objects(self._gathering.objection_to(choice, self._model)):
                self._stack.close()
                self._mode = _Mode.WHOLE
                return self._whole(self._gathering.refusal, self._fast)
            self._gathering.note_success()
        elif self._mode is _Mode.FREE and is_first and not choice.split.is_whole:
            self._stack.enter_context(kept_gathered(self._model.module))  # or each microbatch would gather again
        return choice

    def abandon_choice(self) -> None:
        if self._mode is _Mode.BUDGET and not self._has_voted_on_choice:
            self._sharding.on_any_rank(True)

    def inspect(self, loss: Tensor) -> None:
        if self._mode is _Mode.WHOLE and not self._gathering.wait:  # the next batch will try to gather
            self._gathering.note_activations(Graph(loss).activation_bytes(), self._context.elements)

    def failure_of_any(self, failure: Refusal | None) -> Refusal | None:
        may_be_repeated = self._mode is _Mode.BUDGET or self._fast.path is not None
        if not may_be_repeated or not self._sharding.on_any_rank(failure is not None):
            return None
        if failure is not None and failure.feature.is_part_of_fast_path:
            return failure.of(Feature.TOKENS)
        # Under a budget a rank that has not failed plans again, and may go on skipping.
        return (failure or _FAILED_ELSEWHERE).of(Feature.PLAN if self._mode is _Mode.BUDGET else Feature.TOKENS)

    def finish(self, correction: Gradients | None) -> None:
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
            self._runner.keep_freed_memory()
            return _Mode.SKIPPING

        may_gather = self._may_gather()
        if may_gather and self._gathers():
            return _Mode.GATHERED
        self._unsplit = self._model.batch_norm() or (self._gathering.refusal if may_gather else _UNGATHERED)
        if may_have_fast_path:
            self._vote_on_kernels(retry)
        return _Mode.WHOLE if may_gather or may_have_fast_path else _Mode.FREE

    def _gathers(self) -> bool:
        """Gather the weights if the ranks agree to, and return whether they did."""
        self._runner.keep_freed_memory()
        self.begin()  # the earlier gradients belong to the shards, which gathering hides
        self._gathering.note_batch(self._context.elements)
        if not self._is_count_given and not self._agree_to_gather():
            return False
        self._stack.enter_context(self._model.gathered())
        return True

    def _may_gather(self) -> bool:
        """Whether gathering is an option. On a GPU it is not by default, since FSDP2 overlaps communication there."""
        count = self._context.tuning.microbatches
        may_split = self._model.device.type == "cpu" and not self._model.batch_norm()
        is_wanted = may_split if count == "auto" else count > 1
        return is_wanted and self._runner.released is None and can_gather(self._model.module)

    def _agree_to_gather(self) -> bool:
        """Whether the ranks have waited long enough, and none expects gathering to take too much memory."""
        return self._gathering.take_turn() and not self._any_objects(self._gathering.objection_before(self._model))

    def _any_objects(self, objection: Refusal | None) -> bool:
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
            unskipped = fast.unskipped or fast_paths.against_skipping(self._context) or self._unsplit
            whole = Split.whole(self._context.batch, self._unsplit)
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
        """Return the whole batch and what is left of its fast path. A planner must take both as they are."""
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
