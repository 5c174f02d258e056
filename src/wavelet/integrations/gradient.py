"""Computes gradients for a training framework with ``engine.backward``. The framework keeps the rest of its step."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.phases import Phase
from wavelet.devices import map_tensors, tensors_in
from wavelet.engine import Wavelet
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.step import FinishedStep
from wavelet.engine.synchronous.runtime import SynchronousRuntime
from wavelet.exchange import AllReduce
from wavelet.exchange.tensor_parallel import is_tensor_parallel
from wavelet.integrations.recording import Recording
from wavelet.microbatches.independence import Inconclusive

Compute = Callable[[Any, Recording], Any]
"""Returns a batch's loss, a mapping with it, or None to skip the batch. What it logs goes into the recording."""
_NO_BATCH = torch.zeros(1)


class Computed(NamedTuple):
    """The engine's step, the `Compute` function's result for the whole batch, and each microbatch's recording."""

    step: FinishedStep
    result: Any
    recordings: list[Recording]


class RecordedBatch:
    """Computes the loss for each of an engine's calls on the batch ``whole``, and logs once afterwards.

    Args:
        runtime: The engine's runtime, which tells whether a call is real or a rehearsal.
        compute: Runs the framework's step on the given samples, and notes the step's logging in the given `Recording`.
    """

    def __init__(self, runtime: Runtime, whole: Any, compute: Compute) -> None:
        self._runtime = runtime
        self._whole = whole
        self._compute = compute
        self._forwards: list[Recording] = []  # one for each call that is not a rehearsal

    def loss(self, batch: Any) -> Any:
        """Return what the engine needs for the batch, for a microbatch of it or for the samples of a check."""
        runtime, whole = self._runtime, self._whole
        checking = runtime.checking
        recording = Recording(is_whole=whole is _NO_BATCH or (not checking and _shapes(batch) == _shapes(whole)))
        if not checking:
            self._forwards.append(recording)
        if recording.is_whole and _devices(batch) != _devices(whole):  # the tool has left a tensor on the host
            batch = whole
        result = self._compute(batch, recording)
        loss = _loss_in(result)
        if recording.is_whole:
            # The result's graph would tie the next batch to this batch's AccumulateGrad nodes and their CUDA stream.
            recording.notes["result"] = result.detach() if isinstance(result, Tensor) else result
            return {"loss": loss, "weight": recording.notes.get("weight")}
        if result is None and runtime.rehearsals.phase is Phase.CHECKING:
            raise Inconclusive("the step returned no loss")
        weight = result.get("weight") if isinstance(result, Mapping) else 0.0 if result is None else None
        if result is not None:
            recording.end_with(result)
        recording.notes["has_result"] = result is not None
        recording.notes["loss"] = {"dtype": loss.dtype, "device": loss.device}
        return {**recording.take_outputs(loss), "loss": loss, "weight": recording.notes.get("weight", weight)}

    def finish(
        self, loss: Tensor | float, outputs: Mapping[str, Any], microbatches: int
    ) -> tuple[Any, list[Recording]]:
        """Make the postponed calls with the merged results. Return the batch's result and its parts' recordings."""
        last = self._forwards[-1]
        if last.is_whole:
            return last.notes["result"], []
        recordings = self._forwards[-microbatches:]  # a budget may have stopped earlier ones
        # The batch is skipped only if all of its microbatches are.
        chosen = next((recording for recording in reversed(recordings) if recording.notes["has_result"]), last)
        result = chosen.replay({**outputs, "loss": torch.as_tensor(loss, **chosen.notes["loss"])})
        return result if chosen.notes["has_result"] else None, recordings


class ToolGradient:
    """A synchronous engine whose loss function is given anew with each batch.

    Args:
        options: The keyword arguments of `wavelet.Wavelet`.
        stack: The stack that removes this object's hook from the optimizer when it closes.

    Attributes:
        runner: The engine's runner.
        is_forced: Whether the user has asked for microbatches even if the check fails.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        options: dict[str, Any],
        stack: ExitStack,
    ) -> None:
        options = dict(options)
        if split := options.get("split"):
            options["split"] = lambda batch: (1, lambda _: batch) if batch is _NO_BATCH else split(batch)
        is_averaged = isinstance(options.get("exchange"), AllReduce | None)
        if is_averaged and has_other_ranks() and is_tensor_parallel(model):
            raise ValueError(
                "the model is tensor-parallel, but the trainer takes its ranks for data-parallel and gives them "
                "different batches: use the trainer's own tensor parallelism, or wavelet.Wavelet in your own loop."
            )
        # Only budgets and strategies look at the optimizer. Without them it may be of any kind.
        needs_optimizer = not is_averaged or options.get("budget") or options.get("plan")
        self.engine = Wavelet(model, optimizer if needs_optimizer else None, self._loss, **options)
        assert isinstance(self.engine.runtime, SynchronousRuntime)
        self.runner = self.engine.runtime.runner
        self.is_forced = options.get("microbatches") not in (None, "auto", 1)
        self._is_synchronized = False
        self._call: RecordedBatch | None = None
        if after_update := options.get("after_update"):
            stack.enter_context(optimizer.register_step_post_hook(torch.no_grad()(lambda *_: after_update(model))))

    def backward(self, batch: Any, compute: Compute, *, scale: float | Tensor, sync: bool) -> Computed:
        """Add the batch's gradient to ``.grad``, and then make the calls that its forwards have postponed.

        The gradient is multiplied by ``scale``. With ``sync``, ``.grad`` is then averaged over the ranks.
        """
        call = RecordedBatch(self.engine.runtime, batch, compute)
        with replaced_attributes(self, _call=call):
            step = self.engine.backward(batch, scale=scale, sync=sync)
        self._is_synchronized = sync
        assert isinstance(step, FinishedStep)
        return Computed(step, *call.finish(step.loss_without_waiting(), step.outputs, step.num_microbatches))

    def synchronize(self) -> None:
        """Average ``.grad`` over the ranks, after a backward that the engine has not run."""
        if self.engine.runtime.exchange.num_ranks > 1:
            # The engine's schedule must remain that of the last real batch.
            with replaced_attributes(self.runner, outcome=self.runner.outcome):
                self.backward(_NO_BATCH, lambda *_: None, scale=1.0, sync=True)

    def finish_update(self) -> None:
        """Make sure that the ranks have synchronized since the last update, whoever has run the backward."""
        if not self._is_synchronized:
            self.synchronize()
        self._is_synchronized = False

    def _loss(self, model: nn.Module, batch: Any) -> Any:
        assert self._call is not None
        return self._call.loss(batch)


def _loss_in(result: Any) -> Any:
    if result is None:
        return torch.zeros((), requires_grad=True).clone()
    return result.get("loss", result) if isinstance(result, Mapping) else result


def _devices(batch: Any) -> list[torch.device]:
    return [tensor.device for tensor in tensors_in(batch)]


def _shapes(batch: Any) -> list[Any]:
    """Describe a batch so that it differs from its microbatches, but not from a copy on another device."""
    shapes: list[Any] = []

    def note(value: Any) -> Any:
        shapes.append(value.shape if isinstance(value, Tensor) and not value.is_nested else id(value))
        return value

    map_tensors(batch, note, opens=lambda _: True)
    return shapes
