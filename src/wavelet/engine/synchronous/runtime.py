"""The runtime of ``update="synchronous"``: one model, one optimizer state, and no wave running between two calls."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils.fabric import check_fabric
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.engine.common.options import Options
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.state import check_state, common_state, load_common, on_device
from wavelet.engine.common.step import Step
from wavelet.engine.runner.runner import Runner
from wavelet.engine.synchronous import saving
from wavelet.engine.synchronous.core import EngineCore
from wavelet.engine.synchronous.overlap.many import ManyBatches
from wavelet.engine.synchronous.update.backwards import BackwardCalls
from wavelet.engine.synchronous.update.steps import StepCalls
from wavelet.waves.progress_events import Event
from wavelet.waves.schedules import Schedule

if TYPE_CHECKING:
    from wavelet.budget.plan import Plan


class SynchronousRuntime(Runtime):
    """Passes the calls on to `StepCalls` and `BackwardCalls`, and saves and loads the state of all parts.

    `StepCalls` implements ``engine.step``, and `BackwardCalls` implements ``engine.backward``. They share an
    `EngineCore`, which holds the model, the connection to other ranks, and the `Runner` that computes each batch's
    gradient.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, scheduler: Any, options: Options, waves: int) -> None:
        check_fabric(model, is_asynchronous=False)
        super().__init__(model, optimizer, scheduler, options)
        self.waves = waves
        self._core = EngineCore(model, optimizer, options, waves, self.rehearsals)
        self._model = self._core.model
        self._device = self._core.device
        self._runner = self._core.runner
        self.exchange = self._core.exchange
        self._many = many = ManyBatches(self._core)
        self._steps = StepCalls(self._core, many, self._scheduling)
        self._backwards = BackwardCalls(self._core, many, self._steps.begin_update)
        self._inherited: dict[str, Any] = {}  # what a migrated state says about the program that saved it

    @property
    def schedule(self) -> Schedule:
        return self._runner.schedule

    @property
    def runner(self) -> Runner:
        """What computes the gradient of each batch."""
        return self._runner

    @property
    def plan(self) -> Plan | None:
        return self._runner.planner.record.plan if self._runner.planner else None

    def step(self, batch: Any) -> Step:
        self._warn_of_unused_streams()
        return self._steps.step(batch)

    def backward(self, batch: Any, scale: float | Tensor, *, sync: bool) -> Step:
        """Add the batch's gradient times ``scale`` to ``.grad``. With ``sync``, then average it over the ranks."""
        self._warn_of_unused_streams()
        return self._backwards.backward(batch, scale, sync=sync)

    def step_many(self, batches: Sequence[Any]) -> list[Step]:
        return self._steps.step_many(batches)

    def backward_many(self, batches: Sequence[Any], scales: Sequence[float | Tensor], *, sync: bool) -> list[Step]:
        """Like `backward`, with one factor per batch in ``scales``. ``sync`` applies only after the last batch."""
        return self._backwards.backward_many(batches, scales, sync=sync)

    def step_in_turn(self, batches: Iterator[Any]) -> list[Step]:
        if self.accumulate == 1:  # No list would overlap either, so there is nothing to explain.
            return super().step_in_turn(batches)
        return self._many.run_in_turn(self._steps.step(batch) for batch in batches)

    def backward_in_turn(self, scaled: Iterator[tuple[Any, float | Tensor]], *, sync: bool) -> list[Step]:
        return self._backwards.backward_in_turn(scaled, sync=sync)

    def simulate_overlap(self, overlapped_bytes: int) -> None:
        """For the simulator: schedule batches as if ranks sent so many bytes during each last backward."""
        self._core.simulate_overlap(overlapped_bytes)

    def drain(self) -> None:
        with self._core.call():
            if self._core.ranks is not None:
                self._core.ranks.remember_weights(closely=True)

    def flush(self) -> None:
        with self._core.call():
            self._steps.close_round()
            if self._core.ranks is not None:
                for index in range(len(self._model.parameters)):
                    self.exchange.rewritten(index)
                self._core.ranks.remember_weights(closely=True)

    def close(self) -> None:
        if not self._core.is_closed:
            with self._core.call():
                try:
                    self._steps.close_round()
                except BaseException as error:
                    self.abandon(error)
                    raise
                self.abandon(None)

    def abandon(self, error: BaseException | None) -> None:
        self._core.abandon(error)

    def check(self) -> None:
        self._core.check()

    def check_open(self) -> None:
        self._core.check_open()

    def live_state(self) -> dict[str, Any]:
        with self._core.calls if self._core.is_closed else self._core.call():
            self.check()
            self._model.refresh()
            return {
                **common_state(self, self._device),
                **saving.save(self._model, self.optimizer, self._core.updater.scale),
                **self._steps.accumulated.state_dict(self._model.parameters),
                **self._runner.state_dict(),
                **self._inherited,
                "num_steps": self._core.num_batches,
                "num_batches": self._core.num_batches,
            }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        with self._core.call(), torch.inference_mode(False):  # inference tensors could not be trained
            self._model.refresh()
            check_state(self, state)
            saving.check(state, self._model, self.optimizer, self._core.updater.scale)
            state = on_device(state, self._device)
            saving.load(state, self._model, self.optimizer, self._core.updater.scale)
            self._runner.load_state_dict(state)
            self._steps.load_state_dict(state)
            self._core.count_batches(state["num_steps"])
            self._scheduling.note_loaded()
            self._inherited = {key: state[key] for key in state.keys() & {"accumulate_argument"}}
            load_common(self, self._device, state)
            if self._core.ranks is not None:
                self._core.ranks.remember_weights(closely=True)

    def record(self) -> list[Event]:
        assert self._runner.planner is not None
        return self._runner.planner.gating.start_log()

    def stop_recording(self) -> None:
        if self._runner.planner is not None:
            self._runner.planner.gating.end_log()

    def _warn_of_unused_streams(self) -> None:
        if self.options.streams == "separate" and self._model.device.type == "cuda":
            warn(
                "streams='separate' overlaps the batches of one step_many() or backward_many(), or those of an "
                "asynchronous rule. A single batch uses the current stream.",
                ScheduleWarning,
            )
