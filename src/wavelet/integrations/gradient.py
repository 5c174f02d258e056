"""Computes gradients for a training framework with ``engine.backward``. The framework keeps the rest of its step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet._utils._torch.tensors import dispatch_modes
from wavelet._utils.attributes import replaced_attributes
from wavelet.decisions.refusal import Code, Refusal, Refused, Scope
from wavelet.devices import map_tensors, tensors_in
from wavelet.engine import Wavelet
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.step import FinishedStep, Step
from wavelet.exchange import AllReduce
from wavelet.exchange.tensor_parallel import is_tensor_parallel
from wavelet.integrations.recording import Recording
from wavelet.safety.checks.sandbox import Sandbox
from wavelet.safety.state.user_code import UserCode, WrappedLoss

Compute = Callable[[Any, Recording], Any]
"""Returns a batch's loss, a mapping with it, or None to skip the batch. What it logs goes into the recording."""
_NO_BATCH = torch.zeros(1)
_NO_LOSS = Refusal(Code.NO_TARGETS, "the step returned no loss", scope=Scope.UNTIL_RETRY)


class Computed(NamedTuple):
    """The engine's step, the `Compute` function's result for the whole batch, and each microbatch's recording."""

    step: FinishedStep
    result: Any
    recordings: list[Recording]


class RecordedBatch:
    """Computes the loss for each of an engine's calls on the batch ``whole``, and logs once afterwards.

    Args:
        runtime: The engine's runtime, which tells whether a call is real or belongs to a check or an audit.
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
        checking = runtime.is_rehearsing
        has_all_samples = _shapes(batch) == _shapes(whole)
        is_whole = whole is _NO_BATCH or (has_all_samples and not checking)
        recording = Recording(is_whole=is_whole, has_all_samples=has_all_samples)
        if not checking:
            self._forwards.append(recording)
        if recording.is_whole and _devices(batch) != _devices(whole):  # the tool has left a tensor on the host
            batch = whole
        result = self._compute(batch, recording)
        loss = _loss_in(result)
        if recording.is_whole:
            # The result's graph would tie the next batch to this batch's AccumulateGrad nodes and their CUDA stream.
            recording.notes["result"] = result.detach() if isinstance(result, Tensor) else result
            if not runtime.is_comparing_real_run:
                return {"loss": loss, "weight": recording.notes.get("weight")}
            recording = recording.copy()  # the calls that will be made keep their arguments
        may_refuse = checking or not runtime.options.tuning.forces_microbatches
        if result is None and may_refuse and not is_measuring(runtime):
            raise Refused(*_NO_LOSS)
        weight = result.get("weight") if isinstance(result, Mapping) else 0.0 if result is None else None
        recording.end_with(loss if result is None else result)
        recording.notes["loss"] = {"dtype": loss.dtype, "device": loss.device}
        return {**recording.take_outputs(loss), "loss": loss, "weight": recording.notes.get("weight", weight)}

    def finish(
        self, loss: Tensor | float, outputs: Mapping[str, Any], microbatches: int
    ) -> tuple[Any, list[Recording]]:
        """Make the postponed calls with the merged results. Return the batch's result and its parts' recordings."""
        last = self._forwards[-1]
        if last.is_whole:
            last.replay({})
            return last.filled(last.notes["result"]), []
        recordings = self._forwards[-microbatches:]  # earlier ones belong to abandoned attempts
        return last.replay({**outputs, "loss": torch.as_tensor(loss, **last.notes["loss"])}), recordings


def is_measuring(runtime: Runtime) -> bool:
    """Whether the loss runs for a memory measurement, which must succeed even if batches cannot be split."""
    return runtime.is_rehearsing and not any(isinstance(mode, Sandbox) for mode in dispatch_modes())


class ToolGradient:
    """A synchronous engine whose loss function is given anew with each batch.

    Args:
        options: The keyword arguments of `wavelet.Wavelet`.
        stack: The stack that removes this object's hook from the optimizer when it closes.
        locate: A function that finds the user's own loss code, whose state the engine restores after its extra calls.

    Attributes:
        is_forced: Whether the user has asked for microbatches even if the gradient check fails.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        options: dict[str, Any],
        stack: ExitStack,
        locate: Callable[[], UserCode],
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
        loss = WrappedLoss(self._loss, locate)
        self.engine = Wavelet(model, optimizer if needs_optimizer else None, loss, **options)
        self.is_forced = options.get("microbatches") not in (None, "auto", 1)
        self._is_synchronized = False
        self._calls: dict[int, RecordedBatch] = {}  # by the number of the batch
        if after_update := options.get("after_update"):
            stack.enter_context(optimizer.register_step_post_hook(torch.no_grad()(lambda *_: after_update(model))))

    def backward(self, batch: Any, compute: Compute, *, scale: float | Tensor, sync: bool) -> Computed:
        """Add the batch's gradient to ``.grad``, and then make the calls that its forwards have postponed.

        The gradient is multiplied by ``scale``. With ``sync``, ``.grad`` is then averaged over the ranks.
        """
        with self._expecting([batch], [compute]) as (call,):
            step = self.engine.backward(batch, scale=scale, sync=sync)
        self._is_synchronized = sync
        return _computed(step, call)

    def backward_many(
        self, batches: Sequence[Any], computes: Sequence[Compute], *, scales: Sequence[Tensor], sync: bool
    ) -> list[Computed]:
        """Like `backward`, for the batches of one update, which may overlap."""
        with self._expecting(batches, computes) as calls:
            steps = self.engine.backward_many(batches, scale=scales, sync=sync)
        self._is_synchronized = sync
        return [_computed(step, call) for step, call in zip(steps, calls, strict=True)]

    def synchronize(self) -> None:
        """Average ``.grad`` over the ranks, after a backward that the engine has not run."""
        if self.engine.runtime.exchange.num_ranks > 1:
            # The engine's schedule must remain that of the last real batch.
            with replaced_attributes(self.engine.runtime.runner, schedule=self.engine.schedule):
                self.backward(_NO_BATCH, lambda *_: None, scale=1.0, sync=True)

    def finish_update(self) -> None:
        """Make sure that the ranks have synchronized since the last update, whoever has run the backward."""
        if not self._is_synchronized:
            self.synchronize()
        self._is_synchronized = False

    @contextmanager
    def _expecting(self, batches: Sequence[Any], computes: Sequence[Compute]) -> Iterator[list[RecordedBatch]]:
        calls = [
            RecordedBatch(self.engine.runtime, batch, compute) for batch, compute in zip(batches, computes, strict=True)
        ]
        self._calls = dict(enumerate(calls, start=self.engine.runtime.batch_number))
        try:
            yield calls
        finally:
            self._calls = {}

    def _loss(self, model: nn.Module, batch: Any) -> Any:
        return self._calls[self.engine.runtime.batch_number].loss(batch)


def _computed(step: Step, call: RecordedBatch) -> Computed:
    assert isinstance(step, FinishedStep)
    assert step.schedule is not None
    return Computed(step, *call.finish(step.loss_without_waiting(), step.outputs, step.schedule.microbatches))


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
