"""The runtime of ``update="synchronous"``: one model, one optimizer state, and no wave running between two calls."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.fabric import allowing_any_backward, check_fabric
from wavelet._utils.text.warnings import ScheduleWarning, TrainingWarning, warn
from wavelet.devices import make_own_device, tensors_in
from wavelet.devices.gradients import take_gradients
from wavelet.devices.host import host_copies
from wavelet.engine.common.calls import OneCall
from wavelet.engine.common.meeting import meet_ranks
from wavelet.engine.common.options import Options
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.state import check_state, common_state, load_common, on_device
from wavelet.engine.common.step import FinishedStep, Step
from wavelet.engine.common.validation import check_all_optimized, check_inside_model, needs_closure
from wavelet.engine.optimizers import members
from wavelet.engine.synchronous import saving
from wavelet.engine.synchronous.attempts.shares import Shares
from wavelet.engine.synchronous.choosing.chooser import Chooser
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.model import Model
from wavelet.engine.synchronous.overlap.overlapper import FIRST_OVERLAPPED, Overlapper, WaitingBatch
from wavelet.engine.synchronous.ranks.correction import DdpPeers
from wavelet.engine.synchronous.ranks.peers import Peers
from wavelet.engine.synchronous.request import GradientRequest
from wavelet.engine.synchronous.runner import Runner
from wavelet.engine.synchronous.update import optimizer_step
from wavelet.engine.synchronous.update.accumulated import Accumulated
from wavelet.engine.synchronous.update.batch_weight import BatchWeight
from wavelet.engine.synchronous.update.closure import Closure
from wavelet.engine.synchronous.update.updater import Updater
from wavelet.exchange import ExchangeError, Share
from wavelet.waves.progress_events import Event
from wavelet.waves.schedules import Schedule
from wavelet.waves.skipping.masks import takes_mask
from wavelet.waves.turns import NoProgressError

if TYPE_CHECKING:
    from wavelet.engine.synchronous.ranks.rank_sync import RankSync
    from wavelet.engine.synchronous.ranks.sharded import Sharding
    from wavelet.waves.memory.plan import Plan


class SynchronousRuntime(Runtime):
    """Accumulates batches, synchronizes the ranks and updates. The `Runner` computes each gradient."""

    def __init__(self, model: nn.Module, optimizer: Optimizer, scheduler: Any, options: Options, waves: int) -> None:
        check_fabric(model, on_replicas=False)
        super().__init__(model, optimizer, scheduler, options)
        self.waves = waves
        self._model = Model(model, optimizer, compile=options.compile)
        self._device = make_own_device(self._model.device)
        self._needs_closure = any(map(needs_closure, members(optimizer)))
        self._accumulated = Accumulated()
        self._calls = OneCall()
        self._hooks = ExitStack()
        if self._model.device.type == "cuda":
            self._hooks.enter_context(optimizer_step.counters_on_host(optimizer))
        self._num_batches = 0
        self._inherited: dict[str, Any] = {}  # what a migrated state says about the program that saved it
        self._is_closed = False
        self._is_exchanging = False  # whether other ranks wait for this one, so that an error must end them too
        self._has_stepped = False
        self._uses_backward = False
        self._follows_optimizer = False
        self._simulated_overlap = 0
        self._failure: BaseException | None = None
        self._ranks: RankSync | None = None
        if options.exchange is not None:
            check_inside_model(optimizer, model)
        self.exchange = meet_ranks(options, model, optimizer, self._model.device, waves)
        # Only skipping and trimming fail after the backward. It is the same on all ranks, since it costs a collective.
        has_sequences = self._model.has_tokens or any(map(takes_mask, self._model.modules))
        self._may_need_corrections = has_sequences and self._model.device.type in ("cpu", "cuda")
        if options.exchange is not None:
            from wavelet.engine.synchronous.ranks import rank_sync  # one rank does not load this, nor the next

            self._ranks = rank_sync.RankSync(
                self.exchange,
                self._model,
                optimizer,
                waves=waves,
                accumulate=self.accumulate,
                timeout=options.timeout,
                bounded=options.request is not None,
                corrects=self._may_need_corrections,
            )
        self._forgotten = weakref.finalize(self, self.exchange.forget)
        self._updater = Updater(self._model, optimizer, options, self.exchange, self._ranks)
        self._runner = Runner(self._model, optimizer, self._device, self.exchange, options, waves)
        self._overlapper = Overlapper(self._runner, self._device, waves)
        self._sharding: Sharding | None = None
        if self._model.is_sharded:
            from wavelet.engine.synchronous.ranks import sharded

            self._sharding = sharded.Sharding(self._model)
        self._checkers = [self.chooser.splitter, self.chooser.fast_paths.skipper, self._runner.auditor]
        if self._runner.planner is not None:
            self._checkers.append(self._runner.planner.meter)

    @property
    def schedule(self) -> Schedule:
        return self._runner.schedule

    @property
    def chooser(self) -> Chooser:
        """What chooses each batch's microbatches and schedule."""
        return self._runner.chooser

    @property
    def checking(self) -> bool:
        return any(checker.checking for checker in self._checkers)

    @property
    def num_accumulated(self) -> int:
        return self._accumulated.count

    @property
    def is_skipping(self) -> bool:
        return self._runner.is_skipping

    @property
    def batch_number(self) -> int:
        return self._runner.batch_number if self._calls.is_entered else self._num_batches

    @property
    def num_checks(self) -> int:
        return sum(checker.num_checks for checker in self._checkers)

    @property
    def check_seconds(self) -> float:
        return sum(checker.seconds for checker in self._checkers)

    @property
    def plan(self) -> Plan | None:
        return self._runner.planner.plan if self._runner.planner else None

    def step(self, batch: Any) -> Step:
        self._warn_of_unused_streams()
        return self._step_alone(batch, 1)

    def backward(self, batch: Any, scale: float | Tensor, *, sync: bool) -> Step:
        self._warn_of_unused_streams()
        return self._backward_alone(batch, scale, 1, sync=sync)

    def step_many(self, batches: Sequence[Any]) -> list[Step]:
        steps: list[Step] = []
        while len(steps) < len(batches):
            num_left = self.accumulate - self._accumulated.count
            of_update = batches[len(steps) : len(steps) + num_left]
            last_sends = self._ranks is not None and len(of_update) == num_left
            steps += self._run_many(
                of_update,
                len(of_update) - last_sends,
                partial(self._step_together, of_update),
                lambda index, count, batches=of_update: self._step_alone(batches[index], count),  # type: ignore[misc]
            )
        return steps

    def backward_many(self, batches: Sequence[Any], scales: Sequence[float | Tensor], *, sync: bool) -> list[Step]:
        def alone(index: int, num_overlapping: int) -> Step:
            is_last = index == len(batches) - 1
            return self._backward_alone(batches[index], scales[index], num_overlapping, sync=sync and is_last)

        last_sends = self._ranks is not None and sync and self.exchange.alike
        together = partial(self._backward_together, batches, scales)
        return self._run_many(batches, len(batches) - last_sends, together, alone)

    def gains_from_many(self, batch: Any) -> bool:
        if self.options.tuning.microbatches != "auto":  # with 1, a loop that calls the loss once must go on so
            return False
        with self._call():
            return not self._overlapper.objection(self._context(batch, is_last=False, accumulates=True, sends=False))

    def check_without_training(self, batch: Any) -> None:
        """For benchmarks: run the checks and the audits that a batch would cause, and count it as if it had run."""
        self._runner.check_without_training(self._context(batch, is_last=True, accumulates=False, sends=False))
        self._num_batches += 1

    def simulate_overlap(self, overlapped_bytes: int) -> None:
        """For the simulator: schedule batches as if ranks sent so many bytes during each last backward."""
        self._simulated_overlap = overlapped_bytes

    def drain(self) -> None:
        with self._call():
            if self._ranks is not None:
                self._ranks.remember_weights(closely=True)

    def flush(self) -> None:
        with self._call():
            self._close_round()
            if self._ranks is not None:
                for index in range(len(self._model.parameters)):
                    self.exchange.rewritten(index)
                self._ranks.remember_weights(closely=True)

    def close(self) -> None:
        if not self._is_closed:
            with self._call():
                try:
                    self._close_round()
                except BaseException as error:
                    self.abandon(error)
                    raise
                self.abandon(None)

    def abandon(self, error: BaseException | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._forgotten.detach()
        self._hooks.close()
        self._runner.close()
        if error is None:
            self.exchange.close()
        else:
            self.exchange.fail(error)

    def check(self) -> None:
        if self._failure is not None:
            raise RuntimeError("this engine has stopped after an error: make a new one.") from self._failure
        if self._ranks is not None and not self._is_closed:
            self._ranks.check()

    def check_open(self) -> None:
        self.check()
        if self._is_closed:
            raise RuntimeError("this engine is closed: make a new one, or use drain() where training goes on later.")

    def live_state(self) -> dict[str, Any]:
        with self._calls if self._is_closed else self._call():
            self.check()
            self._model.refresh()
            decisions = self._runner.state_dict()
            decisions["in_place"]["overlap"] = self._overlapper.verdicts.state_dict()
            if self._sharding is not None:
                decisions["in_place"] |= self._sharding.state_dict()
            return {
                **common_state(self, self._device),
                **saving.save(self._model, self.optimizer, self._updater.scale),
                **self._accumulated.state_dict(self._model.parameters),
                **decisions,
                **self._inherited,
                "num_steps": self._num_batches,
                "num_batches": self._num_batches,
            }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with self._call(), torch.inference_mode(False):  # tensors made in it could not be trained with
            self._model.refresh()
            check_state(self, state)
            saving.check(state, self._model, self.optimizer, self._updater.scale)
            state = on_device(state, self._device)
            saving.load(state, self._model, self.optimizer, self._updater.scale)
            self._runner.load_state_dict(state)
            self._overlapper.verdicts.load_state_dict((state.get("in_place") or {}).get("overlap", {}))
            if self._sharding is not None:
                self._sharding.load_state_dict(state.get("in_place") or {})
            self._accumulated = Accumulated.from_state(state, self._model.parameters)
            self._num_batches = state["num_steps"]
            self._scheduled = None
            self._inherited = {key: state[key] for key in state.keys() & {"accumulate_argument"}}
            load_common(self, self._device, state)
            if self._ranks is not None:
                if self._runner.released is not None:
                    self._ranks.send_embeddings_whole()
                self._ranks.count_batches(self._num_batches)
                self._ranks.remember_weights(closely=True)

    def record(self) -> list[Event]:
        assert self._runner.planner is not None
        return self._runner.planner.gating.start_log()

    def stop_recording(self) -> None:
        if self._runner.planner is not None:
            self._runner.planner.gating.end_log()

    @contextmanager
    def _call(self) -> Iterator[None]:
        """Surround a call. An error leaves the engine usable, unless a wave hangs or other ranks wait for this one."""
        with self._calls, allowing_any_backward():
            try:
                self.check_open()
                self._device.enter()
                if self._ranks is not None:
                    self._ranks.report_writes()
                yield
            except BaseException as error:
                if self._is_exchanging or isinstance(error, (NoProgressError, ExchangeError)):
                    self._failure = error
                    self.abandon(error)
                raise
            finally:
                self._is_exchanging = False

    def _copying(self, batch: Any) -> AbstractContextManager[None]:
        return host_copies(tensors_in(batch)) if self._model.device.type == "cuda" else nullcontext()

    def _look_for_mistakes_in_loop(self) -> None:
        if not self._has_stepped:
            check_all_optimized(self.optimizer, self.model)
            self._has_stepped = True
        elif any(parameter.grad is not None for parameter in self._model.parameters):
            warn(
                "engine.step() found gradients in .grad and drops them. If a backward() and an optimizer.step() "
                "are left in your loop, delete them; to add to .grad, call engine.backward().",
                TrainingWarning,
            )

    def _warn_of_unused_streams(self) -> None:
        if self.options.streams == "separate" and self._model.device.type == "cuda":
            warn(
                "streams='separate' overlaps the batches of one step_many() or backward_many(), or those of an "
                "asynchronous rule. A single batch uses the current stream.",
                ScheduleWarning,
            )

    def _run_many(
        self,
        batches: Sequence[Any],
        num_local: int,
        together: Callable[[range], list[Step]],
        alone: Callable[[int, int], Step],
    ) -> list[Step]:
        """Run batches of one update. Only the first ``num_local`` may overlap, since a later one sends its gradient.

        Args:
            together: overlaps as many as it can of the batches with these indexes, from the first on.
            alone: runs the batch with an index, given how many may overlap.
        """
        steps: list[Step] = []
        is_next_alone = False
        while (index := len(steps)) < len(batches):
            if num_local < 2:
                steps.append(alone(index, 1))
                continue
            with self._call():
                context = self._context(batches[index], is_last=False, accumulates=True, sends=False)
                objection = self._overlapper.objection(context)
            has_partner = index < num_local - 1
            is_warm = context.number >= FIRST_OVERLAPPED
            if objection or is_next_alone or not (has_partner and is_warm):
                steps.append(alone(index, 1 if objection else num_local))
                self._overlapper.note_alone(context, objection)
                is_next_alone = False
            else:
                with self._call(), self._copying(batches[index:num_local]):
                    steps += together(range(index, num_local))
                is_next_alone = True  # it has failed, or is of another kind
        return steps

    def _step_alone(self, batch: Any, num_overlapping: int) -> Step:
        with self._call(), self._copying(batch):
            self._look_for_mistakes_in_loop()
            if self._needs_closure:
                return self._step_with_closure(batch)
            return self._accumulate(batch, num_overlapping)

    def _step_together(self, batches: Sequence[Any], indexes: range) -> list[Step]:
        self._look_for_mistakes_in_loop()
        contexts = self._overlapping_contexts(batches, indexes)
        planned = copy.copy(self._accumulated)  # each batch is weighed before the earlier ones are known to count
        weights = [self._weight_of(context, planned) for context in contexts]
        self._is_exchanging = self._ranks is not None
        self._accumulated.give(self._model.parameters)
        try:
            results = self._overlap(contexts, [weight.counting_request() for weight in weights], None)
            for weight in weights[: len(results)]:
                self._accumulated.add(weight.value)
            norm = self._update() if self._accumulated.count == self.accumulate else None
            return [
                self._finished(shares, norm if number == len(results) else None, schedule)
                for number, (shares, schedule) in enumerate(results, start=1)
            ]
        finally:
            self._accumulated.take(self._model.parameters)

    def _backward_alone(self, batch: Any, scale: float | Tensor, num_overlapping: int, *, sync: bool) -> Step:
        with self._call(), self._copying(batch), ExitStack() as stack:
            self._uses_backward = True
            has_gradients = any(parameter.grad is not None for parameter in self._model.parameters)
            context = self._context(batch, is_last=True, accumulates=has_gradients, sends=sync, overlap=num_overlapping)
            request = self._request_for(scale)
            if not sync:
                for wrapper in self._model.wrappers:
                    stack.enter_context(wrapper.no_sync())
            reduces = sync and self.exchange.alike
            peers = self._peers(context, partial(self._begin_backward, reduces=reduces), sends=reduces)
            shares = self._runner.run(context, request, peers)
            if self._ranks is not None and reduces:
                self._updater.divide(self._ranks.finish())
            return self._finished(shares, None, self.schedule)

    def _backward_together(
        self, batches: Sequence[Any], scales: Sequence[float | Tensor], indexes: range
    ) -> list[Step]:
        self._uses_backward = True
        requests = [self._request_for(scales[index]) for index in indexes]
        begin = partial(self._begin_backward, reduces=False)
        results = self._overlap(self._overlapping_contexts(batches, indexes), requests, begin)
        return [self._finished(shares, None, schedule) for shares, schedule in results]

    def _begin_backward(self, *, reduces: bool) -> None:
        if self._ranks is None:
            return
        self._ranks.weigh(Share())
        self._ranks.unscale_by(1.0)
        if reduces:
            self._begin_update(1)
        elif not self.exchange.alike:
            self._follow_optimizer()
        self._is_exchanging = True

    def _overlapping_contexts(self, batches: Sequence[Any], indexes: range) -> list[BatchContext]:
        contexts = (self._context(batches[index], is_last=False, accumulates=True, sends=False) for index in indexes)
        return [
            replace(context, number=context.number + ahead, num_overlapping=len(indexes))
            for ahead, context in enumerate(contexts)
        ]

    def _overlap(
        self, contexts: Sequence[BatchContext], requests: Sequence[GradientRequest], begin: Callable[[], None] | None
    ) -> list[tuple[Shares, Schedule]]:
        peers = (self._peers(context, begin, sends=False) for context in contexts)
        return self._overlapper.run(list(map(WaitingBatch, contexts, requests, peers)))

    def _weight_of(self, context: BatchContext, accumulated: Accumulated) -> BatchWeight:
        has_plain_bits = self.waves == self.options.tuning.microbatches == 1
        return BatchWeight(
            context,
            self.chooser,
            self._ranks,
            self._sharding,
            accumulated,
            self._updater.loss_scale(),
            may_count_tokens=not has_plain_bits and self._runner.released is None,
        )

    def _accumulate(self, batch: Any, num_overlapping: int) -> Step:
        """Add a batch to the update's sum, and make the update if the batch is its last."""
        accumulated = self._accumulated
        updates = accumulated.count + 1 == self.accumulate
        accumulates = self.accumulate > 1
        context = self._context(batch, is_last=updates, accumulates=accumulates, sends=updates, overlap=num_overlapping)
        weight = self._weight_of(context, accumulated)
        has_begun = False

        def begin() -> None:
            nonlocal has_begun
            has_begun = True
            accumulated.give(self._model.parameters)
            if self._ranks is not None:
                self._is_exchanging = True
                if updates:
                    self._begin_update(accumulated.count + 1)

        try:
            request = weight.gradient_request(on_spoiled=self._discard_accumulated)
            shares = self._runner.run(context, request, self._peers(context, begin, sends=updates))
            accumulated.add(weight.value)
            schedule = self.schedule  # a closure runs the batch again
            return self._finished(shares, self._update(self._closure_for(batch)) if updates else None, schedule)
        finally:
            if has_begun:  # otherwise the sum has never been in .grad
                self._accumulated.take(self._model.parameters)

    def _discard_accumulated(self, error: BaseException) -> None:
        if count := self._accumulated.count:
            self._accumulated = Accumulated()
            warn(
                f"a backward raised {type(error).__name__} while it was adding to the gradient of {count} earlier "
                "batches, so that gradient is discarded.",
                TrainingWarning,
            )

    def _request_for(self, scale: float | Tensor) -> GradientRequest:
        """Return the request of `backward`. A scale on a GPU stays there, since reading it would be a wait."""
        scaler = self.options.grad_scaler
        if scaler is not None:  # it must have scaled something before it can step
            scale = scale * scaler.scale(torch.ones((), device=self._model.device))
        if isinstance(scale, Tensor) and not scale.is_cpu:
            return GradientRequest.constant(1.0, multiplier=scale.detach().reshape(()))
        return GradientRequest.constant(float(scale))

    def _context(self, batch: Any, *, is_last: bool, accumulates: bool, sends: bool, overlap: int = 1) -> BatchContext:
        """Describe the next batch, during which the ranks reduce the gradient if it ``sends``.

        ``overlap`` is the number of batches in its update that may overlap.
        """
        if self._ranks is None:
            overlapped_bytes = self._simulated_overlap
        else:
            overlapped_bytes = self._ranks.overlapped_bytes() if sends else 0
        has_ranks = self._ranks is not None or self._sharding is not None
        is_alone = self._ranks is None and not self._model.wrappers
        return BatchContext(
            batch,
            self._model,
            self.options.tuning,
            number=self._num_batches,
            is_last=is_last,
            accumulates=accumulates,
            fuses_update=self.options.tuning.fused and not self._uses_backward,
            can_repeat=is_alone or self._can_correct(),
            overlapped_bytes=overlapped_bytes,
            weighs_ranks=has_ranks and self._has_stepped and not (self._model.wrappers or accumulates),
            num_overlapping=overlap,
        )

    def _can_correct(self) -> bool:
        """DDP may enter `Join` at any time, and a rank that has joined would not match the further collective."""
        return self._may_need_corrections and (self._ranks is not None or self._model.has_plain_ddp())

    def _peers(self, context: BatchContext, on_begin: Callable[[], None] | None, *, sends: bool) -> Peers:
        if self._sharding is not None:
            return self._sharding.peers(self._runner, context, on_begin)
        if self._ranks is not None:
            return self._ranks.peers(context.batch, on_begin, sends=sends)
        return DdpPeers(self._model, on_begin) if self._can_correct() else Peers(on_begin)

    def _begin_update(self, count: int) -> None:
        assert self._ranks is not None
        self._is_exchanging = True
        self._ranks.begin(count, self._accumulated.pattern(self._model.parameters))

    def _update(self, closure: Closure | None = None) -> Tensor | None:
        size = self._accumulated.size
        self._accumulated = Accumulated()
        fused = self.options.tuning.fused and self._runner.released is None
        norm = self._updater.update(size, fused=fused, closure=closure)
        self._step_scheduler()
        return norm

    def _closure_for(self, batch: Any) -> Closure | None:
        """Return what evaluates a batch for the optimizer; None if an update is more than that batch's gradient."""
        if self.accumulate > 1 or self._updater.scale or self._ranks or len(members(self.optimizer)) > 1:
            return None

        def evaluate() -> Shares:
            context = self._context(batch, is_last=True, accumulates=False, sends=False)
            return self._runner.run(context, GradientRequest.constant(1.0), self._peers(context, None, sends=False))

        return Closure(evaluate, self._model, self.optimizer, self.options.settings.clip_grad_norm)

    def _step_with_closure(self, batch: Any) -> Step:
        closure = self._closure_for(batch)
        if closure is None:
            raise ValueError(
                "an optimizer that needs a closure cannot be combined with accumulate=, grad_scaler=, other optimizers "
                "or several ranks in engine.step(): call engine.backward(batch) in a closure of your own."
            )
        shares, norm = closure.update()
        self._updater.after_update()
        self._step_scheduler()
        return self._finished(shares, norm, self.schedule)

    def _close_round(self) -> None:
        """Update with what is left, here and on ranks that have more batches, and let the ranks become equal."""
        self._is_exchanging = self._ranks is not None
        while self._begin_remaining_update():
            self._accumulated.give(self._model.parameters)
            try:
                self._update()
            finally:
                take_gradients(self._model.parameters)
        if self._ranks is not None:
            self._ranks.settle()

    def _begin_remaining_update(self) -> bool:
        """Announce an update with the accumulated batches, or return False if no rank has any."""
        left = self._accumulated
        self._updater.loss_scale()  # the user may have changed it
        if self._ranks is None:
            return left.count > 0
        if not self._ranks.begin_at_flush(left.count, left.pattern(self._model.parameters)):
            return False
        if self._uses_backward and not self._has_stepped:
            raise ExchangeError(
                "another rank has called engine.backward() more often than this one: give all ranks as many batches, "
                "or use engine.step()."
            )
        self._ranks.weigh(left.share())
        return True

    def _follow_optimizer(self) -> None:
        """Let a strategy act around the optimizer steps that the user's own loop makes after `backward`."""
        ranks = self._ranks
        optimizers = members(self.optimizer)
        if self._follows_optimizer or ranks is None:
            return
        if not optimizers:
            raise ValueError(
                f"exchange={self.options.exchange} acts at each optimizer step: give the engine the optimizer."
            )

        def before(*_: Any) -> None:
            if not self._calls.is_entered:
                with self._call():
                    self._begin_update(1)
                    self._updater.divide(ranks.finish())
                    optimizer_step.clip(self.optimizer, self._updater.max_norm(None))

        def after(*_: Any) -> None:
            if not self._calls.is_entered:
                ranks.remember_weights()
                with self._call():
                    ranks.updated()

        self._follows_optimizer = True
        self._hooks.enter_context(optimizers[0].register_step_pre_hook(before))
        self._hooks.enter_context(optimizers[-1].register_step_post_hook(after))

    def _finished(self, shares: Shares, norm: Tensor | None, schedule: Schedule) -> Step:
        self._num_batches += 1
        if self._ranks is not None:
            self._ranks.count_batches(self._num_batches)
        to_host = self._device.to_host
        return FinishedStep(
            self._num_batches - 1,
            to_host(shares.loss(), 0),
            shares.outputs,
            None if norm is None else to_host(norm, 0),
            schedule,
        )
