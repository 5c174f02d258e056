"""Runs an Accelerate training loop under an asynchronous update rule."""

import math
from collections import deque
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

import torch
from accelerate import Accelerator
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

from wavelet._utils._torch.optimizers import as_step_of, mark_stepped
from wavelet._utils.attributes import replaced_attributes
from wavelet.engine import Wavelet
from wavelet.engine.common.options import LossFunction, asks_for_plain_forwards
from wavelet.engine.common.step import Step
from wavelet.engine.common.tool import Tool, ToolLoss
from wavelet.integrations.gradient import RecordedBatch
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import refuse_asynchronous


class AsynchronousLoop(Tool):
    """Until ``stack`` closes, the model's forward and ``accelerator.backward`` run in the waves, on whole batches.

    Only a batch that goes through `backward`, which needs the ``loss`` function, can have the fast path.

    The user's loop calls forward and backward separately, but ``engine.step`` runs both. So the step runs in a
    greenlet, which pauses after the forward until ``accelerator.backward`` supplies the loss.

    Raises:
        ValueError: The accelerator asks for something that the update rule cannot do.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        model: nn.Module,
        optimizer: Any,
        loss: LossFunction | None,
        options: dict[str, Any],
        stack: ExitStack,
    ) -> None:
        precision = accelerator.mixed_precision
        refuse_asynchronous(options, optimizer.optimizer, {precision: precision not in ("no", "bf16")})
        accumulate = accelerator.gradient_accumulation_steps
        given = {"waves": 1 if accumulate % 2 else 2, "accumulate": accumulate, "divide": False, **options}
        self._unwrapped = accelerator.unwrap_model(model)
        self.wants_fast_path = loss is not None and not asks_for_plain_forwards(options)
        self._users_loss = loss
        self._result: Any = None
        self._is_in_backward = False
        self._accelerator, self._model, self._optimizer = accelerator, model, optimizer
        self._clip = given.get("clip_grad_norm")
        self._norm = math.nan  # the latest gradient norm that an update has reported
        own_loss = ToolLoss(self._loss, self)
        self.engine = Wavelet(self._unwrapped, optimizer.optimizer, own_loss, **given)
        self._step: Any = None  # the greenlet of a batch between its forward and its backward
        self._is_left_out = False  # whether gradients were cleared since that forward
        self._num_open = 0  # batches since the last update
        self._is_updated = False  # whether the waves have updated, and optimizer.step() has not followed yet
        self._ended: deque[Step] = deque(maxlen=2)  # the last batches that an update followed
        self._forward, self._plain_zero_grad = model.forward, optimizer.zero_grad

        def refuse_clipping_by_value(*_: Any, **__: Any) -> None:
            refuse_asynchronous(options, None, {"clipping by value": True})

        for replacement in (
            replaced_attributes(model, forward=self._run),
            replaced_attributes(accelerator, backward=self._backward, clip_grad_norm_=self._check_clip),
            replaced_attributes(accelerator, clip_grad_value_=refuse_clipping_by_value),
            replaced_attributes(optimizer, step=as_step_of(optimizer, self._follow), zero_grad=self._zero_grad),
        ):
            stack.enter_context(replacement)
        stack.callback(self._leave_out)

    @property
    def takes_batch(self) -> bool:
        """Whether `backward` may gain anything, and no forward of the loop awaits its own backward."""
        has_fast_path = self.engine.runtime.options.tuning.switches is not None
        return has_fast_path and self._model.training and self._step is None

    def backward(self, batch: Any) -> Any:
        """Submit a batch to the waves, and return the result of the loss function."""
        self._begin_batch()
        self._is_in_backward = True
        try:
            step = self.engine.step(batch)
        finally:
            self._is_in_backward = False
        result, self._result = self._result, None
        self._end_batch(step)
        return result

    def begin_part(self, batch: Any) -> None:
        if self._is_in_backward:
            self._part = RecordedBatch(self.engine.runtime, batch, self._compute)

    def against_extra_calls(self) -> str:
        return "" if self._is_in_backward else "the fast path needs loss= and waves.backward(batch)"

    def end_part(self, loss: Tensor, outputs: Mapping[str, Any], microbatches: int) -> Mapping[str, Any]:
        if self._is_in_backward:
            self._result, _ = self._part.finish(loss, outputs, microbatches)
            del self._part
        return {}

    def _compute(self, batch: Any, recording: Recording) -> Any:
        assert self._users_loss is not None
        recording.notes["weight"] = None  # ``accelerator.backward`` would not get one either
        return self._users_loss(self._model, batch)

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        """Stand in for the model's forward."""
        if self._is_in_backward:
            return self._call_model(*args, **kwargs)
        if not (self._model.training and torch.is_grad_enabled()):
            return self._forward(*args, **kwargs)
        self._begin_batch()
        if self._step is not None:  # a further forward for the same loss
            return self._call_model(*args, **kwargs)
        self._step = greenlet(self.engine.step)  # which runs until `_loss` has the outputs
        return self._resumed((args, kwargs))

    def _call_model(self, *args: Any, **kwargs: Any) -> Any:
        """Go on with a call of the loop's model, but past a DDP wrapper, in whose place the waves exchange."""
        if self._model is not self._unwrapped:
            return self._unwrapped(*args, **kwargs)
        is_compiled = self._model.forward != self._run
        return (self._model.forward if is_compiled else self._forward)(*args, **kwargs)

    def _begin_batch(self) -> None:
        if self._is_updated:
            raise ValueError(
                "no optimizer.step() has followed accelerator.backward(), and the waves have updated all the same: "
                "leave out a batch before its backward."
            )
        if self._is_left_out:
            if self._num_open or self._accelerator.num_processes > 1:
                raise ValueError(
                    "optimizer.zero_grad() has left out a batch, and waves cannot take back the others of its update: "
                    "leave batches out before their forward."
                )
            self._leave_out()

    def _loss(self, model: nn.Module, batch: Any) -> Any:
        """Call the user's function, or go back to the user's loop with the outputs until it has a loss."""
        if self._is_in_backward:
            return self._part.loss(batch)
        args, kwargs = batch
        return getcurrent().parent.switch(self._call_model(*args, **kwargs))

    def _backward(self, loss: Tensor, **_: Any) -> None:
        if self._step is None:
            raise ValueError(
                "accelerator.backward() has no forward before it: call model(…) itself, and not its layers alone."
            )
        self._end_batch(self._resumed(loss))

    def _end_batch(self, step: Step) -> None:
        self._step, self._is_left_out = None, False
        self._num_open += 1
        if self._accelerator.sync_gradients:
            self._ended.append(step)
            if self._num_open % self.engine.accumulate:
                self.engine.flush()  # the last update of an epoch has fewer batches
            self._num_open, self._is_updated = 0, True

    def _follow(self, *args: Any, **kwargs: Any) -> Any:
        """Stand in for ``optimizer.step()``, which the waves make."""
        if self._step is not None:
            raise ValueError("optimizer.step() has no backward before it: call accelerator.backward(loss).")
        self._is_updated = False
        mark_stepped(self._optimizer.optimizer)

    def _zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        self._is_left_out = self._step is not None  # unless its backward follows
        return self._plain_zero_grad(*args, **kwargs)

    def _leave_out(self) -> None:
        """Discard a forward that no backward has followed."""
        step, self._step, self._is_left_out = self._step, None, False
        if step is not None:
            with suppress(Exception):  # the greenlet raises the thrown error again
                step.throw(RuntimeError("a forward was given no backward"))

    def _resumed(self, value: Any) -> Any:
        try:
            return self._step.switch(value)
        except BaseException:
            self._step = None
            raise

    def _check_clip(self, _: Any, max_norm: float, norm_type: float = 2) -> Tensor:
        """Stand in for ``clip_grad_norm_``: check its arguments, and return the previous update's gradient norm.

        That norm is ready without waiting. Only the first update waits for its own norm.
        """
        if max_norm != self._clip or norm_type != 2:
            raise ValueError(f"the waves clip: give Waves(…, clip_grad_norm={max_norm}).")
        if self._ended and (norm := self._ended[0].grad_norm) is not None:  # an epoch's short last update has None
            self._norm = norm
        return torch.tensor(self._norm)
