"""Chooses how a batch runs, runs it, and keeps what `engine.schedule` reports."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from wavelet.devices import Device
from wavelet.devices.allocator import MemoryReuse
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.chooser import Chooser
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.counters import Counters
from wavelet.engine.runner.describing import BatchOutcome, describe
from wavelet.engine.runner.fast_path import FastPath
from wavelet.engine.runner.gradient import BatchGradient
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.engine.runner.precision_advice import PrecisionAdvice
from wavelet.engine.runner.shares import GradientRequest, Shares
from wavelet.exchange import Exchange
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.waves.executor import Executor
from wavelet.waves.schedules import Optimization, Schedule

if TYPE_CHECKING:
    from wavelet.engine.runner.budget.planner import BudgetPlanner

logger = logging.getLogger("wavelet")


class Runner:
    """Adds the gradient of a batch to ``.grad``. Under an asynchronous rule, each wave has a runner.

    Args:
        clock: The engine's clock of checks and measurements.

    Attributes:
        fast_path: Optimizes the models that the loss calls.
        chooser: Chooses the microbatches and their schedule.
        planner: Fits each batch into the memory budget; None without a budget.
        outcome: What is kept of the last batch, or None before the first.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer,
        device: Device,
        exchange: Exchange,
        options: Options,
        waves: int,
        clock: RehearsalClock,
    ) -> None:
        self.model = model
        self.options = options
        self.executor = Executor(model.device, options.timeout)
        self.fast_path = FastPath(model, options)
        self.chooser = Chooser(model, device, options, waves, self.fast_path.switches, clock)
        self.counters = Counters(model)
        self.planner: BudgetPlanner | None = None
        if options.memory_limit is not None:
            from wavelet.engine.runner.budget.planner import BudgetPlanner  # the default path does not load it

            self.planner = BudgetPlanner(model, optimizer, device, exchange, self.chooser, self.fast_path)
        self._advice = PrecisionAdvice(model, options)
        self._reuse = MemoryReuse()
        self._logged: set[tuple[str, bool, str]] = set()
        self.outcome: BatchOutcome | None = None

    @property
    def schedule(self) -> Schedule:
        """How the last batch ran. It is described only on demand, which would cost a tiny model much of its step."""
        return Schedule("undecided") if self.outcome is None else describe(self.outcome, self.options)

    def run(self, context: BatchContext, request: GradientRequest, peers: Peers) -> Shares:
        """Run a batch, and return its loss and outputs."""
        self.prepare(context)
        with self.counters.watching(), peers.batch():
            run = partial(self._run, request=request, peers=peers)
            planner = self.planner
            shares = run(self.chooser.choose(context)) if planner is None else planner.run(context, peers, run)
        if shares.finding is not None and self.chooser.settle_outputs(context, shares.finding, shares.results):
            shares.merge_outputs()
        return shares

    def prepare(self, context: BatchContext) -> None:
        """Do what must happen once for each batch, before the loss is called."""
        is_large = not context.is_tiny
        if is_large or self.chooser.may_split or self.model.is_stale():
            self.model.refresh()
        if is_large and self.model.device.type == "cpu":
            self._reuse.start()
            if self.fast_path.switches is not None:
                self._advice.give()

    def report(self, outcome: BatchOutcome) -> None:
        """Keep how the last batch ran, and log it if that is new."""
        self.outcome = outcome
        if logger.isEnabledFor(logging.INFO):
            schedule = self.schedule
            key = schedule.name, schedule.trimmed, schedule.reason
            if key not in self._logged:
                self._logged.add(key)
                logger.info("%s", schedule)

    def add_to_report(self, entry: Optimization, note: str = "") -> None:
        """Add a line to the last batch's ``explain()``, and perhaps a clause to its reason."""
        assert self.outcome is not None
        self.outcome = self.outcome._replace(entries=(*self.outcome.entries, entry), notes=(*self.outcome.notes, note))

    @contextmanager
    def unmanaged_batch(self) -> Iterator[None]:
        """Surround a step whose forward and backward a framework may run by itself, and report what it saves."""
        savings, switches = self.fast_path.take_savings(), self.fast_path.switches
        self.outcome = BatchOutcome(Schedule("serial"), None if switches is None else savings)
        with self.fast_path.scope(switches, savings):
            yield

    def close(self) -> None:
        """End the threads, restore torch, and stop keeping freed memory."""
        self.executor.close()
        if self.planner is not None:
            self.planner.inside.executor.close()
        self.fast_path.close()
        self._reuse.stop()

    def state_dict(self) -> dict[str, Any]:
        """Return what forwards have left in the model, and what decides how later batches are split."""
        decisions = {
            "findings": self.chooser.state_dict(),
            "dealt": self.chooser.num_dealt,
            "budget": self.planner and self.planner.state_dict(),
            "hints": [self.fast_path.state_dict()],
        }
        return {**self.counters.state_dict(), "in_place": decisions}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self.counters.load_state_dict(state)
        self.chooser.load_state_dict(state["in_place"]["findings"])
        self.chooser.num_dealt = state["in_place"]["dealt"]
        for hints in state["in_place"]["hints"]:
            self.fast_path.load_state_dict(hints)
        if self.planner is not None and state["in_place"]["budget"]:
            self.planner.load_state_dict(state["in_place"]["budget"])

    def _run(self, choice: BatchChoice, request: GradientRequest, peers: Peers) -> Shares:
        peers.begin()
        savings = self.fast_path.take_savings()
        with (
            self.fast_path.scope(choice.switches, savings),
            BatchGradient(self.model, self.options, choice, request, peers) as gradient,
        ):
            obstacle = self.executor.run(choice.schedule, gradient)
        if savings.kernels["widened products"]:
            self._advice.give(has_seen_16_bits=True)
        if self.model.is_tensor_parallel:
            choice = choice._replace(notes=(*choice.notes, "a tensor-parallel model is left to torch"))
        self.report(BatchOutcome.of(choice, savings, obstacle))
        return gradient.shares
