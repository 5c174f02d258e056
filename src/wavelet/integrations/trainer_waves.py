"""Runs the training step of the Hugging Face Trainer under an asynchronous update rule."""

import copy
import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import TrainerCallback

from wavelet._utils._torch.optimizers import as_step_of, mark_stepped
from wavelet._utils.attributes import replaced_attributes
from wavelet.devices.gradients import has_gradients
from wavelet.engine import Wavelet
from wavelet.engine.asynchronous.runtime import AsynchronousRuntime
from wavelet.engine.common.tool import Tool, ToolLoss, Words
from wavelet.integrations import trl
from wavelet.integrations.gradient import RecordedBatch
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import is_trying, refuse_asynchronous, rule_of
from wavelet.integrations.trainer_steps import recording_logs
from wavelet.model.loss import num_targets
from wavelet.waves.update_rules import rule_named

_OWN_BACKWARD = (
    "an asynchronous rule does not support a training_step that runs a backward of its own: move its code into "
    "compute_loss, or use update='synchronous'."
)


class AsynchronousTrainerSteps(Tool):
    """Takes over the backward, the clipping and the optimizer step of a Trainer, until ``stack`` closes.

    Attributes:
        is_trying: Whether the loss is running for a check, so that nothing is logged.
        norm: A function that returns the last gradient norm; None while the loss runs.

    Raises:
        ValueError: The Trainer asks for something that the update rule cannot do.
    """

    words = Words(
        weight="override loss_weight(inputs) to give {}",
        whole="gradient_accumulation_steps={} and wavelet_options={{'divide': False}}",
    )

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
            ToolLoss(self._loss, self),
            accumulate=args.gradient_accumulation_steps,
            clip_grad_norm=max(0, args.max_grad_norm or 0) or math.inf,  # the norm is logged without clipping too
            compile=bool(args.torch_compile),
            **options,
        )
        stack.enter_context(replaced_attributes(accelerator, backward=self._take))
        outermost_step = partial(self._outermost_step, trainer.training_step)
        stack.enter_context(replaced_attributes(trainer, training_step=outermost_step))
        stack.enter_context(replaced_attributes(accelerator, clip_grad_norm_=lambda *_, **__: None))

    def training_step(self, inputs: dict[str, Any], num_items_in_batch: Any) -> Tensor:
        """Submit a batch to the waves, and return what it adds to the logged loss.

        ``num_items_in_batch`` is the Trainer's count of the targets in all batches of this update, or None if the
        Trainer does not count them.
        """
        trainer = self._trainer
        if not self._has_begun:  # by now Accelerate has wrapped the optimizer
            no_step = as_step_of(trainer.optimizer, partial(mark_stepped, self._optimizer))
            self._stack.enter_context(replaced_attributes(trainer.optimizer, step=no_step))
            self._has_begun = True
        window, whole = trainer.current_gradient_accumulation_steps, trainer.args.gradient_accumulation_steps
        num_items, self._counts = trainer._num_items(inputs), num_items_in_batch is not None
        if not trainer.model.training:  # an evaluation has left it in eval mode
            trainer.model.train()
        step = self.engine.step(inputs)
        self.norm = lambda: step.grad_norm
        if window < whole and trainer.accelerator.sync_gradients:
            self.engine.flush()  # the last update of an epoch has fewer batches
            assert isinstance(self.engine.runtime, AsynchronousRuntime)
            self.norm = self.engine.runtime.last_norm
        share = 1 / window
        if num_items is not None and num_items_in_batch is not None:
            share = self._num_averaging * num_items / (float(num_items_in_batch) or math.nan)
        return torch.tensor(step.loss * share, device=trainer.args.device)

    def begin_part(self, batch: Any) -> None:
        self._metrics: trl.Parts = {}
        self._part = RecordedBatch(self.engine.runtime, batch, self._compute)

    def end_part(self, loss: Tensor, outputs: Mapping[str, Any], microbatches: int) -> Mapping[str, Any]:
        _, recordings = self._part.finish(loss, outputs, microbatches)
        del self._part
        trl.merge_metrics(self._trainer, recordings, self._metrics)
        return {}

    def _outermost_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = step(*args, **kwargs)
        if not self._has_begun and has_gradients(self._trainer.model.parameters()):
            raise ValueError(_OWN_BACKWARD)
        return loss

    def _take(self, loss: Tensor, **_: Any) -> None:
        if self._taken is None:
            raise ValueError(_OWN_BACKWARD)
        self._taken.append(loss)

    def _loss(self, model: nn.Module, inputs: dict[str, Any]) -> Any:
        if not is_trying(self.engine):
            return self._part.loss(inputs)
        # A check keeps its training modes, and must leave the trainer's metrics alone.
        with replaced_attributes(model, train=lambda *_: model), trl.separate_metrics(self._trainer):
            loss, weight = self._step_until_backward(model, inputs, is_trying=True)
        return {"loss": loss, "weight": weight}

    def _compute(self, inputs: dict[str, Any], recording: Recording) -> Tensor:
        with recording_logs(self._trainer, inputs, recording, self._metrics):
            loss, recording.notes["weight"] = self._step_until_backward(self._trainer.model, inputs, is_trying=False)
        return loss

    def _step_until_backward(
        self, model: nn.Module, inputs: dict[str, Any], *, is_trying: bool
    ) -> tuple[Tensor, float | None]:
        """Return the loss of the Trainer's own step and its weight, as if the update had no other batches or ranks."""
        trainer = self._trainer
        num_items, weight = trainer._num_items(inputs), trainer.loss_weight(inputs)
        told = num_items * self._num_averaging if num_items is not None and self._counts else None
        if weight is None and told is not None and not trainer._has_loss_weight:
            weight = num_items  # float labels, by whose number the Trainer lets the loss divide
        window, trainer.current_gradient_accumulation_steps = trainer.current_gradient_accumulation_steps, 1
        self.is_trying, self.norm = is_trying, None
        taken = self._taken = []
        try:
            (copy.copy(trainer) if is_trying else trainer)._base_training_step()(model, inputs, told)
        finally:
            trainer.current_gradient_accumulation_steps, self.is_trying = window, False
            self._taken = None
        if len(taken) != 1:
            raise ValueError(_OWN_BACKWARD)
        (loss,) = taken
        if not rule_named(self.engine.update).whole_rounds:
            return loss, None
        if not trainer._has_loss_weight and num_targets(loss) is not None:
            return loss, None  # the engine sees what the loss is a mean over
        return loss, weight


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
