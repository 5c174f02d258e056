"""Computes a wave's gradient with the default rule's `Runner`, and so with its skipping, kernels and audits.

A rule decides which weights a batch sees and what becomes of its gradient, but not what runs at the same time. So each
batch can have either of two schedules, and ranks need not agree on it:

1. If the runner chooses any feature, it runs the forward and the backward on the caller's thread, with all threads, and
   verifies them. The wave's thread then only exchanges and updates, beside the next batch.
2. Otherwise the batch runs on staggered replicas. `Forward` runs its forward, and the wave's thread its backward.

    1.  tick-wave | forward, backward | exchange, update  | forward, backward |
        tock-wave                     | forward, backward | exchange, update  |

    2.  tick-wave | forward | backward, exchange, update | forward |
        tock-wave           | forward | backward, exchange, update |
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils.phases import Phase, listening
from wavelet._utils.text.warnings import OptionWarning, warn
from wavelet.devices import Cpu, Device, make_own_device
from wavelet.engine.asynchronous.hidden_state import plain_tensors
from wavelet.engine.asynchronous.validation import needs_plain_forwards
from wavelet.engine.asynchronous.wave import Wave, WaveGroup
from wavelet.engine.common.options import Options
from wavelet.engine.optimizers import together
from wavelet.engine.runner.attempts.shares import GradientRequest, Shares
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.exchange import Alone
from wavelet.optimizations.microbatches.split import TOO_SMALL
from wavelet.waves.schedules import Schedule
from wavelet.waves.schedules.schedule import WHOLE_BY_OPTIONS

NUM_WATCHED_FORWARDS = 2
"""The number of each replica's first forwards that are checked for hidden state.

The first may only initialize the state that the second reads.
"""


class ComputedPart(NamedTuple):
    """A batch whose gradient is in its replica's ``.grad``, and the loss from which its last backward has started."""

    shares: Shares
    last_loss: Tensor | None


def against_runners(options: Options, model: nn.Module, device: Device) -> str:
    """Return why all batches of an engine run on staggered replicas, or an empty string."""
    tuning = options.tuning
    if not tuning.has_fast_path:  # options that allow splitting always allow the fast path
        return WHOLE_BY_OPTIONS
    if setting := needs_plain_forwards(options, model):
        return f"an asynchronous rule has no fast path with {setting}"
    if not isinstance(device, Cpu) and not tuning.forces_microbatches:
        return "a GPU keeps to staggered replicas"
    return ""


class Runners:
    """One runner for each replica. They share their verdicts, so that a check or an audit of one holds for all.

    Args:
        obstacle: The reason from `against_runners` why no runner can be used, or an empty string.

    Attributes:
        checkers: The runners' components that call the loss function without training.
        running: The runner that is computing the current batch, or None.
        schedule: The schedule of the last batch that was offered, without regard to the other waves.
    """

    def __init__(self, waves: WaveGroup, device: Device, options: Options, obstacle: str) -> None:
        self._waves = waves
        self._device = device
        self._options = options
        self._runners: list[Runner] = []
        for wave in () if obstacle else waves.waves:
            model = Model(wave.replica.model, together(None), compile=False)
            own_device = make_own_device(model.device)
            first = self._runners[0] if self._runners else None
            self._runners.append(Runner(model, together(None), own_device, Alone(), options, waves.num_waves, first))
        self.checkers = [checker for runner in self._runners for checker in runner.checkers]
        self.schedule = Schedule("serial", reason=obstacle)
        self.running: Runner | None = None
        self._unwarned = sorted(options.tuning.asked)
        if obstacle:
            self._warn_of_ignored_options(obstacle)

    def offer(self, wave: Wave, batch: Any, number: int, request: GradientRequest) -> ComputedPart | None:
        """Compute the gradient of a wave's part of batch ``number``, or return None if no feature would be used.

        ``request`` gives the factor by which the gradient is multiplied. The gradient is left in the replica's
        ``.grad``.
        """
        if not self._runners:
            return None
        runner = self._runners[wave.index]
        context = BatchContext(batch, runner.workspace.model, self._options.tuning, number)
        obstacle = self._against(runner, context)
        if obstacle:
            self._warn_of_ignored_options(obstacle)
        else:
            obstacle = self._against_first_batches(context)
        if obstacle:
            if obstacle != self.schedule.reason:
                self.schedule = Schedule("serial", reason=obstacle)
            return None
        self._unwarned.clear()  # From now on, the runner knows which options have an effect.
        peers = _OtherWaves(on_begin=self._wait_for_backwards)
        with self._running(runner):
            shares = runner.run_unless_plain(context, request, peers)
        self.schedule = runner.schedule
        self._tell_others(runner.workspace.model)
        return None if shares is None else ComputedPart(shares, peers.last_loss)

    def note_outside(self, module: nn.Module) -> None:
        """Register a module outside the replicas, whose attributes are restored after each discarded call."""
        for runner in self._runners:
            runner.workspace.model.note_outside(module)

    def note_watched(self) -> None:
        """Note a read of ``engine.checking``."""
        for runner in self._runners:
            runner.auditor.note_watched()

    def close(self) -> None:
        """End the runners' threads."""
        for runner in self._runners:
            runner.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the runners' findings, which decide how later batches run."""
        return {"in_place": self._runners[0].findings()} if self._runners else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the runners' findings. States up to 0.5.0 hold at most the verdicts on splitting."""
        if self._runners:
            self._runners[0].load_findings(state.get("in_place") or {"verdicts": state.get("verdicts", {})})

    def _against(self, runner: Runner, context: BatchContext) -> str:
        """Return why the batch is not offered to the runner, or an empty string."""
        if context.tuning.forces_microbatches:
            return ""
        if runner.chooser.fast_paths.is_tiny(context):  # changing the thread count would slow down a tiny batch
            return TOO_SMALL.text
        return self._options.tool.against_extra_calls()

    def _against_first_batches(self, context: BatchContext) -> str:
        """Return why a replica's first batches must show how it uses its tensor attributes, or an empty string."""
        if context.tuning.forces_microbatches:
            return ""
        # Only a plain forward shows whether it reads such a tensor, since the runner's snapshots read them all.
        if self._waves.num_waves > 1 and context.number < NUM_WATCHED_FORWARDS * self._waves.num_waves:
            replica = context.model.module
            if names := list(plain_tensors(replica, but=self._options.tool.unused_modules(replica))):
                return f"the first batches run plainly, to show whether {names[0]!r} carries state between them"
        return ""

    @contextmanager
    def _running(self, runner: Runner) -> Iterator[None]:
        """Pause user code on other threads, since undoing a call of the loss would undo that code's changes too."""
        caller = threading.get_ident()

        @contextmanager
        def before_check(phase: Phase) -> Iterator[None]:
            if threading.get_ident() == caller:
                self._wait_for_backwards()
            yield

        with self._waves.hook_lock.held(), listening(before_check), self._device.with_all_threads():
            self.running = runner
            try:
                yield
            finally:
                self.running = None

    def _warn_of_ignored_options(self, cause: str) -> None:
        """Warn once of each option that the user has set to True, and that needs a runner."""
        while self._unwarned:
            warn(f"{self._unwarned.pop(0)}=True has no effect, because {cause}.", OptionWarning)

    def _wait_for_backwards(self) -> None:
        self._waves.turns.wait(lambda: not self._waves.in_backward)

    def _tell_others(self, source: Model) -> None:
        """Pass on what a check or a forward has shown about the loss, which the other replicas may never check."""
        for model in (runner.workspace.model for runner in self._runners):
            if source.need_for_one_call is not None:
                model.note_need_for_one_call(source.need_for_one_call)
            for module in list(source.others.values()):
                model.note_outside(module)


class _OtherWaves(Peers):
    """The `Peers` of a wave's runner. No other rank sees an attempt, since only verified gradients are sent."""

    last_loss: Tensor | None = None

    def inspect(self, loss: Tensor) -> None:
        self.last_loss = loss
