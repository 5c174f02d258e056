"""Runs the training step of the Hugging Face Trainer under an asynchronous update rule."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from accelerate.utils import convert_outputs_to_fp32
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import TrainerCallback

from wavelet._utils._torch.optimizers import mark_stepped
from wavelet.engine import Wavelet
from wavelet.engine.common.options import Words
from wavelet.engine.optimizers import rule_named
from wavelet.integrations import trl
from wavelet.integrations.tools import has_gradients, is_check_copy, last_norm, refuse_asynchronous, replaced, rule_of
from wavelet.waves.loss import num_targets

_OWN_BACKWARD = (
    "an asynchronous rule does not support a training_step that runs a backward of its own: move its code into "
    "compute_loss, or use update='synchronous'."
)


class AsynchronousTrainerSteps:
    """Takes over the backward, the clipping and the optimizer step of a Trainer, until ``stack`` closes.

    Attributes:
        is_trying: whether the loss runs only for a check, of which nothing is logged.
        norm: returns the last gradient norm; None inside a loss.

    Raises:
        ValueError: the Trainer asks for something that the rule cannot do.
    """

    def __init__(self, trainer: Any, optimizer: Optimizer, options: dict[str, Any], stack: ExitStack) -> None:
        _check(trainer, optimizer, options)
        self._trainer, self._optimizer, self._stack = trainer, optimizer, stack
        self._taken: list[Tensor] | None = None  # the losses of the engine's current forward
        self._has_begun = self.is_trying = False
        self.norm: Callable[[], float | None] | None = None
        args, accelerator = trainer.args, trainer.accelerator
        # compute_loss multiplies by this, since DDP then takes the mean over the ranks.
        self._num_averaging = accelerator.num_processes if args.average_tokens_across_devices else 1
        self.engine = Wavelet(
            trainer.model,
            optimizer,
            self._loss,
            accumulate=args.gradient_accumulation_steps,
            clip_grad_norm=max(0, args.max_grad_norm or 0) or math.inf,  # the norm is logged without clipping too
            compile=bool(args.torch_compile),
            **options,
        )
        stack.enter_context(replaced(accelerator, "backward", self._take))
        stack.enter_context(replaced(trainer, "training_step", partial(self._outermost_step, trainer.training_step)))
        stack.enter_context(replaced(accelerator, "clip_grad_norm_", lambda *_, **__: None))

    def training_step(self, inputs: dict[str, Any], num_items_in_batch: Any) -> Tensor:
        """Submit a batch to the waves, and return what it adds to the logged loss."""
        trainer = self._trainer
        if not self._has_begun:  # by now Accelerate has wrapped the optimizer
            self._stack.enter_context(replaced(trainer.optimizer, "step", partial(mark_stepped, self._optimizer)))
            self._has_begun = True
        window, whole = trainer.current_gradient_accumulation_steps, trainer.args.gradient_accumulation_steps
        num_items, self._counts = trainer._num_items(inputs), num_items_in_batch is not None
        if not trainer.model.training:  # since an evaluation
            trainer.model.train()
        step = self.engine.step(inputs)
        self.norm = lambda: step.grad_norm
        if window < whole and trainer.accelerator.sync_gradients:
            self.engine.flush()  # the last update of an epoch has fewer batches
            self.norm = partial(last_norm, self.engine)
        share = 1 / window
        if num_items is not None and num_items_in_batch is not None:
            share = self._num_averaging * num_items / (float(num_items_in_batch) or math.nan)
        return torch.tensor(step.loss * share, device=trainer.args.device)

    def _outermost_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = step(*args, **kwargs)
        if not self._has_begun and has_gradients(self._trainer.model):
            raise ValueError(_OWN_BACKWARD)
        return loss

    def _take(self, loss: Tensor, **_: Any) -> None:
        if self._taken is None:
            raise ValueError(_OWN_BACKWARD)
        self._taken.append(loss)

    def _loss(self, model: nn.Module, inputs: dict[str, Any]) -> dict[str, Any]:
        """Run the Trainer's own step up to its backward, as if the update had no other batches or ranks."""
        trainer = self._trainer
        num_items, weight = trainer._num_items(inputs), trainer.loss_weight(inputs)
        told = num_items * self._num_averaging if num_items is not None and self._counts else None
        window, trainer.current_gradient_accumulation_steps = trainer.current_gradient_accumulation_steps, 1
        self.is_trying, self.norm = is_check_copy(self.engine, model), None
        taken = self._taken = []
        try:
            with ExitStack() as stack:
                if trainer.accelerator.mixed_precision == "bf16":  # Accelerate casts the forward alone
                    forward = torch.autocast(trainer.args.device.type, torch.bfloat16)(model.forward)
                    stack.enter_context(replaced(model, "forward", convert_outputs_to_fp32(forward)))
                if self.is_trying:  # a check keeps its modes, and leaves the user's counters alone
                    stack.enter_context(replaced(model, "train", lambda *_: model))
                    stack.enter_context(trl.separate_metrics(trainer))
                (copy.copy(trainer) if self.is_trying else trainer)._plain_training_step(model, inputs, told)
        finally:
            trainer.current_gradient_accumulation_steps, self.is_trying = window, False
            self._taken = None
        if len(taken) != 1:
            raise ValueError(_OWN_BACKWARD)
        (loss,) = taken
        if not trainer._has_loss_weight and num_targets(loss) is not None:
            weight = None  # the engine sees what the loss is a mean over
        return {"loss": loss, "weight": weight if rule_named(self.engine.update).whole_rounds else None}

    _loss.words = Words(  # type: ignore[attr-defined]
        weight="override loss_weight(inputs) to give {}",
        whole="gradient_accumulation_steps={} and wavelet_options={{'divide': False}}",
        model="compute_loss must use the model that it is given, and not self.model",
    )


def _check(trainer: Any, optimizer: Optimizer, options: dict[str, Any]) -> None:
    args, precision, waves = trainer.args, trainer.accelerator.mixed_precision, options.get("waves", 2)
    divides = rule_named(rule_of(options)).whole_rounds and args.gradient_accumulation_steps % (
        2 if waves == "auto" else waves or 1
    )
    unsupported = {
        precision: precision not in ("no", "bf16"),
        "torch_compile_backend": args.torch_compile_backend not in (None, "inductor"),
        "torch_compile_mode": args.torch_compile_mode not in (None, "default"),
        "pairs unless gradient_accumulation_steps is a multiple of the waves": trl.has_pairs(trainer) and divides,
        "a reference model that shares the trained one's layers": trl.switches_adapters(trainer),
        "a trainer that generates its batches": trl.is_a(trainer, "GRPOTrainer", "RLOOTrainer"),
    }
    refuse_asynchronous(options, optimizer, unsupported)
    for callback in trainer.callback_handler.callbacks:
        if type(callback).on_pre_optimizer_step is not TrainerCallback.on_pre_optimizer_step:
            warnings.warn(
                f"{type(callback).__name__}.on_pre_optimizer_step finds no gradients in waves: what it does to "
                "them has no effect.",
                stacklevel=2,
            )
