"""Computes a wave's gradient with the default rule's `Runner`, and so with its skipping and kernels.

A rule decides which weights a batch sees and what becomes of its gradient, but not what runs at the same time. So each
batch can have either of two schedules, and ranks need not agree on it:

1. If the batch is large enough to gain, the runner runs the forward and the backward on the caller's thread, with all
   threads. The wave's thread then only exchanges and updates, beside the next batch.
2. Otherwise the waves are staggered. `Forward` runs the forward, and the wave's thread the backward.

    1.  tick-wave | forward, backward | exchange, update  | forward, backward |
        tock-wave                     | forward, backward | exchange, update  |

    2.  tick-wave | forward | backward, exchange, update | forward |
        tock-wave           | forward | backward, exchange, update |
"""

from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet._utils.text.warnings import OptionWarning, warn
from wavelet.devices import Cpu, Device, make_own_device, tensors_in
from wavelet.engine.asynchronous.validation import needs_plain_forwards
from wavelet.engine.asynchronous.wave import Wave, WaveGroup
from wavelet.engine.common.options import Options
from wavelet.engine.runner.chooser import TOO_SMALL
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.describing import PLAIN_BY_OPTIONS
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.engine.runner.shares import GradientRequest, Shares
from wavelet.exchange import Alone
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.optimizers import together
from wavelet.tape.images.gate import are_large_images
from wavelet.waves.schedules import Schedule


class ComputedPart(NamedTuple):
    """A batch whose gradient is in its wave's ``.grad``, and the loss from which its last backward has started."""

    shares: Shares
    last_loss: Tensor | None


def against_runners(options: Options, model: nn.Module, device: Device) -> str:
    """Return why all batches of an engine run in staggered waves, or an empty string."""
    tuning = options.tuning
    if tuning.switches is None and not tuning.asks_for_microbatches:
        return PLAIN_BY_OPTIONS
    if setting := needs_plain_forwards(options, model):
        return f"an asynchronous rule has no fast path with {setting}"
    if not isinstance(device, Cpu) and not tuning.forces_microbatches:
        return "a GPU keeps to staggered waves"
    return ""


class Runners:
    """One runner for each wave. They share their findings, so that a check of one holds for all.

    Args:
        obstacle: The reason from `against_runners` why no runner can be used, or an empty string.

    Attributes:
        schedule: The schedule of the last batch that was offered, without regard to the other waves.
    """

    def __init__(
        self, waves: WaveGroup, device: Device, options: Options, obstacle: str, clock: RehearsalClock
    ) -> None:
        self._waves = waves
        self._device = device
        self._options = options
        self._runners: list[Runner] = []
        for wave in () if obstacle else waves.waves:
            with wave.tensors.installed():
                model = Model(wave.tensors.model, together(None), compile=False)
                own_device = make_own_device(model.device)
                runner = Runner(model, together(None), own_device, Alone(), options, waves.num_waves, clock)
            self._runners.append(runner)
            self._runners[-1].chooser.findings = self._runners[0].chooser.findings
        self.schedule = Schedule("serial", reason=obstacle)
        if obstacle and options.tuning.switches is not None and options.tuning.switches.skip:
            warn(f"skip=True has no effect, because {obstacle}.", OptionWarning)

    def offer(self, wave: Wave, batch: Any, number: int, request: GradientRequest) -> ComputedPart | None:
        """Compute the gradient of a wave's part of batch ``number``, or return None to leave it to the wave.

        ``request`` gives the factor by which the gradient is multiplied. The gradient is left in the wave's
        ``.grad``.
        """
        if not self._runners:
            return None
        runner = self._runners[wave.index]
        context = BatchContext(batch, runner.model, self._options.tuning, number)
        if obstacle := self._against(context):
            if obstacle != self.schedule.reason:
                self.schedule = Schedule("serial", reason=obstacle)
            return None
        self._waves.turns.wait(lambda: not self._waves.in_backward)
        peers = _LastLoss()
        with self._device.with_all_threads():
            shares = runner.run(context, request, peers)
        self.schedule = runner.schedule
        return ComputedPart(shares, peers.last_loss)

    def close(self) -> None:
        """End the runners' threads."""
        for runner in self._runners:
            runner.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the runners' findings and hints, which decide how later batches run."""
        findings = self._runners[0].chooser.state_dict() if self._runners else {}
        hints = [runner.fast_path.state_dict() for runner in self._runners]
        return {"in_place": {"findings": findings, "budget": None, "hints": hints}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        if self._runners:
            self._runners[0].chooser.load_state_dict(state["in_place"]["findings"])
        for wave, runner, hints in zip(self._waves.waves, self._runners, state["in_place"]["hints"], strict=False):
            with wave.tensors.installed():
                runner.fast_path.load_state_dict(hints)

    def _against(self, context: BatchContext) -> str:
        """Return why the batch is not offered to the runner, or an empty string."""
        if context.tuning.forces_microbatches:
            return ""
        has_large_images = (are_large_images(context.model.module, tensor) for tensor in tensors_in(context.batch))
        if context.is_tiny and not any(has_large_images):  # changing the thread count would slow down a tiny batch
            return TOO_SMALL
        return self._options.tool.against_extra_calls()


class _LastLoss(Peers):
    """The `Peers` of a wave's runner. It sends nothing, since the wave's thread does that afterwards."""

    last_loss: Tensor | None = None

    def inspect(self, loss: Tensor) -> None:
        self.last_loss = loss
