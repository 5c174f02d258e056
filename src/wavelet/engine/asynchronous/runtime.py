"""The asynchronous runtime: ``step`` runs a forward on a wave's weights, and leaves the rest of it to that wave."""

from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.draws import noticing_other_threads
from wavelet._utils._torch.modules import BatchNorm
from wavelet._utils.fabric import check_fabric
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.samples import Part
from wavelet.budget import NewPath
from wavelet.budget.plan import Plan
from wavelet.devices.device import RandomState
from wavelet.engine.asynchronous import validation
from wavelet.engine.asynchronous.describing import IN_TURN, describe
from wavelet.engine.asynchronous.division import Division, SplitFindings
from wavelet.engine.asynchronous.forward import ForwardResult
from wavelet.engine.asynchronous.lifecycle import Lifecycle
from wavelet.engine.asynchronous.model_checks import check_model
from wavelet.engine.asynchronous.profiler import Watch
from wavelet.engine.asynchronous.rounds import Rounds
from wavelet.engine.asynchronous.setup import make_machinery
from wavelet.engine.asynchronous.split_check import check_counters, check_parts
from wavelet.engine.asynchronous.step import StepInFlight, SubmittedPart
from wavelet.engine.asynchronous.user_state import UserState
from wavelet.engine.asynchronous.wave import Wave, WaveTask
from wavelet.engine.common.options import Options
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.state import check_state, common_state, load_common, on_device, waves_of
from wavelet.engine.common.step import Step
from wavelet.exchange import Alone, Share
from wavelet.optimizers import HyperParameters
from wavelet.tape.entry.scopes import ModelScope, leave_alone
from wavelet.waves.progress_events import Event
from wavelet.waves.schedules import Schedule


class AsynchronousRuntime(Runtime):
    """Runs forwards on the caller's thread, and backwards and updates in the waves' threads, each with its own weights.

    On the fast path the backward runs on the caller's thread too; see `wavelet.engine.asynchronous.runners`.

    Args:
        waves: The number of waves, or a function that chooses it from the runtime and the first batch.

    Attributes:
        machinery: The waves, the update rule and the other components. They exist once the number of waves is known.
        memory: Measures the first batches, and then pauses forwards to keep the budget, if there is one.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        scheduler: Any,
        options: Options,
        waves: int | Callable[[Runtime, Any], int],
    ) -> None:
        check_fabric(model, is_asynchronous=True)
        super().__init__(model, optimizer, scheduler, options)
        self.waves, self._choose = 0, waves
        self.exchange = Alone()  # the ranks connect once the number of waves is known
        validation.check_asynchronous_microbatches(options, model)
        check_model(model, num_waves=1 if waves == 1 else 2)
        validation.check_optimizer_copies(optimizer, model)
        self._lifecycle = Lifecycle()
        self._user_state = self._lifecycle.user_state = UserState(model, optimizer, self._lifecycle.show_newest)
        if isinstance(waves, int):
            self._decide(waves)
        self._scope = ModelScope(model, leave_alone)  # the launcher would draw other dropout masks between the steps

    def step(self, batch: Any) -> Step:
        """Run the forward of each part of ``batch``, submit its backward and update to a wave, and return.

        Waits for each part until its wave is free. An exception in the forward is raised here and leaves the engine
        usable: buffers and random state are as before that part, and only parts before it have been trained on.

        Raises:
            ValueError: The batch cannot be divided, or the loss function gave no scalar that requires a gradient.
            NoProgressError: No wave has made progress for ``timeout`` seconds.
            Exception: Whatever was raised in a wave since the last call; all threads have ended then.
        """
        with self._lifecycle.call(), noticing_other_threads():
            if self._is_undecided():
                assert callable(self._choose)
                self._decide(self._choose(self, batch))
            self._lifecycle.check_open()
            parts = self._division.parts_of(batch, self._rounds.parts_of_batch)
            self._lifecycle.run()
            if (to_check := self._division.to_check(batch, parts)) is not None:
                self._check_division(to_check)
            num_parts = sum(part.samples != 0 for part in parts)
            self._forward.begin_batch(self._rounds.num_batches, num_parts, alone=not self._rounds.is_open)
            submitted: list[SubmittedPart] = []
            try:
                for part in parts:
                    submitted.append(self._submit_part(part))
                    if self._forward.must_count:
                        self._classify_counters(Part(batch, sum(piece.samples or 0 for piece in parts)))
            except Exception:
                self._forward.fail_batch()
                if submitted and not self._lifecycle.closed:
                    for _ in parts[len(submitted) :]:
                        self._submit_empty()
                raise
            self._lifecycle.order_collectives()
            self._rounds.num_batches += 1
            return StepInFlight(self._rounds.num_batches - 1, submitted, self._turns, self._division.single)

    def _submit_part(self, part: Part) -> SubmittedPart:
        """Run the forward of a part, and submit its backward and update to its wave."""
        if part.samples == 0:
            return SubmittedPart(self._submit_empty(), (), None, {})
        wave = self._next_wave()
        hyper_parameters, updates = self._read_user_state(wave), self._rounds.updates
        part = self._division.samples.cut(part)
        watch = self.memory.watch(wave, self._rounds.num_parts, part.batch, updates=updates)
        self._lifecycle.check()
        if updates:  # announce it only after everything that could reject the batch on this rank alone
            self._begin_update(hyper_parameters)
        attempt = partial(self._forward_and_submit, wave, part, hyper_parameters, updates)
        with suppress(NewPath):
            return attempt(watch)
        watch = self.memory.watch_path(wave, part.batch)
        self._lifecycle.check()
        return attempt(watch)

    def _forward_and_submit(
        self, wave: Wave, part: Part, hyper_parameters: HyperParameters, updates: bool, watch: Watch
    ) -> SubmittedPart:
        with watch.recording:
            result = self._run_forward(wave, part, watch)
            share = self._rounds.share(result.weight, result.samples)
            with self._device.running(wave.index):
                has_backward = share.size > 0 and not result.is_computed
                loss = self._rule.scaled(wave.index, result.loss, share) if has_backward else None
                if result.left and share.size:
                    factor = 1.0 if result.is_computed else self._rule.factor(wave.index, share.size)
                    self._rule.add_left(wave.index, result.left, factor)
                result.left.clear()  # the wave frees each gradient once it is in a bucket
                shown = self._device.to_host(result.loss.detach(), wave.index)
            task = self._task(loss, share, hyper_parameters, updates, result.held, watch.watcher)
            del loss
            alone = result.alone or wave.sets_up(updates=updates) or (updates and not self.exchange.overlaps)
            if result.obstacle and task.loss is not None:
                self._lifecycle.wait(lambda: not self._waves.in_backward)
                wave.run_backward(task)
                self._lifecycle.check()
            before = RandomState(self._device) if alone else None
            # Without other ranks there is no wait to hide, and the update would only take cores from the next batch.
            updates_here = result.is_computed and self.exchange.num_ranks == 1
            if updates_here:  # an earlier update may still need the model
                self._lifecycle.wait(lambda: self._waves.idle)
            with self._device.with_all_threads() if updates_here else nullcontext():
                self._submit_task(wave, task, here=watch.here or updates_here)
        self._lifecycle.check()
        if before is not None:
            self._finish_alone(task, before)
        if share.size:
            self._learn(watch, wave, part.batch, task)
        return SubmittedPart(task, part.numbers, shown, result.outputs)

    def _submit_empty(self) -> WaveTask:
        """Submit an empty task to the next wave, which has no samples but still takes part in the update."""
        wave = self._next_wave()
        hyper_parameters, updates = self._read_user_state(wave), self._rounds.updates
        if updates:
            self._begin_update(hyper_parameters)
        task = self._task(None, Share(0.0, self._rounds.share(0.0).unit), hyper_parameters, updates)
        self._submit_task(wave, task, here=False)
        if updates and not self.exchange.overlaps:
            self._lifecycle.wait(lambda: task.done)
        self._lifecycle.check()
        return task

    def _next_wave(self) -> Wave:
        """Wait until the next wave is free."""
        self._lifecycle.order_collectives()  # the loss function may communicate too
        wave = self._waves[self._rounds.wave]
        self._lifecycle.wait(lambda: wave.idle)
        if self._device.forwards_wait:
            self._lifecycle.wait(lambda: not self._waves.in_backward)
        return wave

    def _read_user_state(self, wave: Wave) -> HyperParameters:
        """Let an idle wave take over what the user has changed."""
        if self._user_state.optimizer_was_replaced():
            self._lifecycle.wait(lambda: self._waves.idle)
            self._user_state.give_optimizer()
        self._separate_if_trained()
        self._apply_modes(wave)
        self._user_state.read_buffers()
        return self._user_state.read()

    def _apply_modes(self, wave: Wave) -> None:
        self._user_state.apply_modes(wave.tensors)
        self._rounds.trains(wave.tensors.modes[1])

    def _separate_if_trained(self) -> None:
        if self._user_state.trains_shared():
            self._lifecycle.wait(lambda: self._waves.idle)
            self._rule.separate()

    def _begin_update(self, hyper_parameters: HyperParameters) -> None:
        coming = self._rounds.begin_update(hyper_parameters)
        if coming is not None and coming.must_be_known:
            self._lifecycle.wait(lambda: coming.known)
            _ = coming.total

    def _run_forward(self, wave: Wave, part: Part, watch: Watch) -> ForwardResult:
        try:
            return self._forward.run(wave, part, watch.forward(), self._rounds.factor)
        except Exception as error:
            self._lifecycle.check()  # if a gate raised, report the wave's failure that caused it
            if self.exchange.num_ranks > 1:  # the other ranks have begun the exchange of this batch
                self._turns.fail(error)
                self._lifecycle.check()
            raise

    def _task(self, *more: Any) -> WaveTask:
        return WaveTask(self._rounds.num_parts, self._rounds.num_batches, *more)

    def _submit_task(self, wave: Wave, task: WaveTask, *, here: bool) -> None:
        steps = self._rounds.count_part(task.hyper_parameters)
        wave.submit(task, here=here)
        if steps:
            self._scheduling.step()

    def _finish_alone(self, task: WaveTask, before: RandomState) -> None:
        """Wait for a batch that sets up lazy state or compiles, and check that its backward drew no random numbers."""
        self._lifecycle.wait(lambda: task.done)
        try:
            if self.waves > 1:
                validation.check_draws(before)
        except ValueError as error:  # too late to undo the batch
            self._turns.fail(error)
        self._lifecycle.check()

    def _learn(self, watch: Watch, wave: Wave, batch: Any, task: WaveTask) -> None:
        try:
            self.memory.after_submit(watch, wave, batch, updates=task.updates)
        except ValueError as error:  # too late to undo the batch
            self._turns.fail(error)
        self._lifecycle.check()

    def _check_division(self, part: Part) -> None:
        self._lifecycle.wait(lambda: self._waves.idle)
        with self._device.forward(0, after_turns=True):
            self._apply_modes(self._waves[0])
            tensors, samples = self._waves[0].tensors, self._division.samples
            # A resumed run has batches but no findings, and counts as already checked.
            known = self._division.findings or (SplitFindings() if self._rounds.num_batches else None)
            self._division.findings = check_parts(tensors, self.options, part, samples, self._device, known)

    def _classify_counters(self, part: Part) -> None:
        self._lifecycle.wait(lambda: self._waves.idle)
        with self._device.forward(0, after_turns=True):
            tensors, samples = self._waves[0].tensors, self._division.samples
            self._forward.learn(check_counters(tensors, self.options, part, samples, self._device, self._forward.begun))

    @property
    def plan(self) -> Plan | None:
        """The plan under a budget, once the first 2K + 2 batches are submitted; None without one."""
        request = self.options.memory_limit
        return self.memory.plan if self.waves else None if request is None else request.plan

    def drain(self) -> None:
        with self._lifecycle.call():
            if not self._is_undecided():
                self._lifecycle.check_open()
                self._lifecycle.settle()

    def flush(self) -> None:
        """Drain, update with the mean gradient of the open round, and synchronize ranks that update locally.

        The next batch opens a new round, and is computed with the weights that ``model`` has then: flush before you
        sample from a model that learns from its own samples.
        """
        with self._lifecycle.call():
            if self._is_undecided() and self.options.exchange is None:
                return
            self._open()
            self._close_round()
            self._alone("joining the waves", self._rule.join_waves)
            self._rounds.begin_anew()
            self._lifecycle.settle()

    def close(self) -> None:
        """Flush, end all threads and give ``model`` and ``optimizer`` back. Closing twice is allowed."""
        self._scope.close()
        if self._is_undecided() and self.options.exchange is not None:
            self._decide()  # other ranks may have had a batch
        if self.waves and not self._lifecycle.closed:
            try:
                with self._lifecycle.call():
                    self._lifecycle.check_open()
                    self._close_round()
                    self._lifecycle.settle()
            finally:
                self._lifecycle.end()
        self._lifecycle.end()

    def backward(self, batch: Any, scale: float | Tensor, *, sync: bool) -> Step:
        raise ValueError(
            f"engine.backward() adds to the model's own gradients, but update={self.update!r} keeps them apart: call "
            "engine.step(), or leave update= out."
        )

    @property
    def schedule(self) -> Schedule:
        if not self.waves:
            return Schedule("undecided")
        count = self._rule.num_parts(self.accumulate - 1)
        reason = f"update={self.update!r} gives each wave its own weights"
        if count > 1:
            reason += " and a part of the batch"
        schedule = Schedule("asynchronous", count, self.waves, reason=reason)
        return describe(
            schedule,
            self._forward.schedules,
            has_ranks=self.exchange.num_ranks > 1,
            is_serialized=self._lifecycle.serializes_waves,
        )

    def abandon(self, error: BaseException | None) -> None:
        self._scope.close()
        self._lifecycle.end(error)

    def check(self) -> None:
        self._lifecycle.check()

    def check_open(self) -> None:
        self._lifecycle.check_open()

    def record(self) -> list[Event]:
        return self.memory.record()

    def stop_recording(self) -> None:
        self.memory.stop_recording()

    @property
    def is_training(self) -> bool:
        """Whether the loss is called for a wave's part of a batch, and not for a check or a trial of the engine's."""
        return bool(self.waves) and self._forward.is_running

    def last_norm(self) -> float | None:
        """Return the gradient norm of the newest update, before clipping. All waves must be idle."""
        norm = self._rule.optimizer_of(self._rule.newest).grad_norm
        return None if norm is None else norm.item()

    def live_state(self) -> dict[str, Any]:
        with self._lifecycle.call():
            if self.waves == 0:
                self._open()
            self._lifecycle.check()
            if not self._lifecycle.running and not self._lifecycle.closed:
                self._user_state.adopt()
            self._lifecycle.wait(lambda: self._waves.idle)
            if self._user_state.optimizer_was_replaced() and not self._lifecycle.closed:
                self._user_state.give_optimizer()
            self._device.synchronize()
            return {
                **common_state(self, self._device),
                **self._rounds.state_dict(),
                **self._forward.state_dict(),
                **self._rule.state_dict(),
                "wanted": self._user_state.read(),
            }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with self._lifecycle.call():
            self._open(waves_of(state))
            check_state(self, state)
            self._rule.check_state(state)
            self._lifecycle.settle()
            with torch.inference_mode(False):  # inference tensors could not be trained
                state = on_device(state, self._device)
                for part in (self._rule, self._forward, self._rounds):
                    part.load_state_dict(state)
                load_common(self, self._device, state)
                self._turns.restart(self._rounds.num_parts)
                self._user_state.show_loaded(state["wanted"])
                self._user_state.publish()

    def _close_round(self) -> None:
        """Make the remaining updates, and synchronize all ranks."""
        self._lifecycle.run()
        self._lifecycle.order_collectives()
        self._lifecycle.wait(lambda: self._waves.idle)
        for index, hyper_parameters in self._rounds.updates_left(self._read_at_flush, self._lifecycle.wait):
            self._alone("finishing the accumulation", partial(self._rule.update, index, hyper_parameters), wave=index)
            self._scheduling.step()

        def settle() -> None:
            self._rule.newest = self.exchange.settle()

        self._alone("synchronizing with the other ranks", settle)

    def _read_at_flush(self, index: int) -> HyperParameters:
        self._separate_if_trained()
        self._apply_modes(self._waves[index])
        return self._user_state.read()

    def _alone(self, doing: str, work: Callable[[], None], *, wave: int = 0) -> None:
        self._waves[wave].alone(doing, work)
        self._lifecycle.check()

    def _is_undecided(self) -> bool:
        """Whether no batch has come yet by which to choose the number of waves."""
        return self.waves == 0 and not self._lifecycle.closed

    def _open(self, waves: int = 2) -> None:
        """Raise if the engine has ended. If the number of waves is still undecided, it becomes ``waves``."""
        if self._is_undecided():
            self._decide(waves)
        self._lifecycle.check_open()

    def _decide(self, waves: int = 2) -> None:
        """Create the waves, once their number is known."""
        self.machinery = machinery = make_machinery(self.options, self._user_state, waves, self.rehearsals)
        self._device, self.exchange, self._rule, self._waves, self._forward, self.memory = machinery
        self.waves, self._turns = machinery.waves.num_waves, machinery.waves.turns
        self._rounds = Rounds(machinery.rule, self._user_state.read())
        has_batch_norm = any(isinstance(module, BatchNorm) for module in self._user_state.model.modules())
        min_samples = 2 if has_batch_norm else 1  # BatchNorm refuses one sample
        self._division = Division(
            self.waves, min_samples, self.options.words.whole, again=self.options.memory_limit is None
        )
        self._lifecycle.begin(machinery)
        if self.waves > 1 and self._lifecycle.serializes_waves:
            warn(f"{IN_TURN}.", ScheduleWarning)
