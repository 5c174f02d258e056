"""Accelerate in waves: ``with Waves(accelerator, model, optimizer):`` around the loop that you have."""

from __future__ import annotations

import math
from collections import deque
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import Any

import torch
from accelerate import Accelerator
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

from wavelet.engine import Wavelet
from wavelet.integrations.tools import end, replaced, travelling_with
from wavelet.training.arguments import Words
from wavelet.training.step import Step


class Waves:
    """Inside, ``model(…)`` and ``accelerator.backward(loss)`` are those of the waves; the loop stays as it is.

    The loop computes the loss itself, so batches cannot be divided: each wave takes whole ones. There are two waves if
    ``gradient_accumulation_steps`` is even, and else one, with which nothing is faster. The waves update when the last
    backward of an accumulation is done, so ``optimizer.step()`` must follow each of these.

    Args:
        accelerator: yours.
        model: as ``accelerator.prepare`` gave it.
        optimizer: likewise.
        options: arguments of `wavelet.Wavelet`. With ``clip_grad_norm`` the waves clip, in place of
            ``accelerator.clip_grad_norm_``.

    Raises:
        ValueError: for what waves cannot do.
    """

    def __init__(self, accelerator: Accelerator, model: nn.Module, optimizer: Any, **options: Any) -> None:
        if accelerator.mixed_precision not in ("no", "bf16"):
            raise ValueError(f"waves do not scale losses here, as {accelerator.mixed_precision} needs: use bf16.")
        accumulate = accelerator.gradient_accumulation_steps
        given = {"waves": 1 if accumulate % 2 else 2, "accumulate": accumulate, "divide": False, **options}
        self._accelerator, self._model, self._optimizer = accelerator, model, optimizer
        self._clip = given.get("clip_grad_norm")
        self._norm = math.nan  # in the last update that told it
        self.engine = Wavelet(accelerator.unwrap_model(model), optimizer.optimizer, self._loss, **given)
        self._while_training = ExitStack()
        self._step: Any = None  # a batch between its forward and its backward
        self._is_left_out = False  # whether gradients were cleared since that forward
        self._num_open = 0  # batches since the last update
        self._is_updated = False  # and optimizer.step() has not followed
        self._ended: deque[Step] = deque(maxlen=2)  # the last batches that an update followed

    def __enter__(self) -> Waves:
        self._forward, self._plain_step = self._model.forward, self._optimizer.step
        self._plain_zero_grad = self._optimizer.zero_grad
        for each in (
            travelling_with(self._optimizer.optimizer, self.engine),
            replaced(self._model, "forward", self._run),
            replaced(self._accelerator, "backward", self._backward),
            replaced(self._accelerator, "clip_grad_norm_", self._check_clip),
            replaced(self._optimizer, "step", self._follow),
            replaced(self._optimizer, "zero_grad", self._zero_grad),
        ):
            self._while_training.enter_context(each)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave_out()
        self._while_training.close()
        end(self.engine, error)

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        """The model's forward."""
        if not (self._model.training and torch.is_grad_enabled()):
            return self._forward(*args, **kwargs)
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
        if self._step is not None:  # once more for the same loss
            return self._replica(*args, **kwargs)
        self._step = greenlet(self.engine.step)  # which runs until `_loss` has the outputs
        return self._resumed((args, kwargs))

    def _loss(self, replica: nn.Module, batch: Any) -> Tensor:
        """Go back to the user's loop with the outputs, until it has a loss."""
        self._replica = replica
        args, kwargs = batch
        loss: Tensor = getcurrent().parent.switch(replica(*args, **kwargs))
        return loss

    _loss.words = Words(  # type: ignore[attr-defined]
        model="A loss must follow from what model(…) gives alone: a penalty on weights, say, belongs into its forward"
    )

    def _backward(self, loss: Tensor, **_: Any) -> None:
        if self._step is None:
            raise ValueError(
                "accelerator.backward() has no forward before it: call model(…) itself, and not its layers alone."
            )
        step: Step = self._resumed(loss)
        self._step, self._is_left_out = None, False
        self._num_open += 1
        if self._accelerator.sync_gradients:
            self._ended.append(step)
            if self._num_open % self.engine.accumulate:
                self.engine.flush()  # the last update of an epoch has fewer batches
            self._num_open, self._is_updated = 0, True

    def _follow(self, *args: Any, **kwargs: Any) -> Any:
        """``optimizer.step()``, which finds no gradients."""
        if self._step is not None:
            raise ValueError("optimizer.step() has no backward before it: call accelerator.backward(loss).")
        self._is_updated = False
        return self._plain_step(*args, **kwargs)

    def _zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        self._is_left_out = self._step is not None  # unless its backward follows
        return self._plain_zero_grad(*args, **kwargs)

    def _leave_out(self) -> None:
        """Let a forward without a backward be as if it had not been."""
        step, self._step, self._is_left_out = self._step, None, False
        if step is not None:
            with suppress(Exception):  # it comes back from there
                step.throw(RuntimeError("a forward was given no backward"))

    def _resumed(self, value: Any) -> Any:
        try:
            return self._step.switch(value)
        except BaseException:
            self._step = None
            raise

    def _check_clip(self, _: Any, max_norm: float, norm_type: float = 2) -> Tensor:
        """The norm in the update before, which is there already; the first is waited for."""
        if max_norm != self._clip or norm_type != 2:
            raise ValueError(f"the waves clip: give Waves(…, clip_grad_norm={max_norm}).")
        if self._ended and (norm := self._ended[0].grad_norm) is not None:  # as of an epoch's last, with fewer batches
            self._norm = norm
        return torch.tensor(self._norm)
