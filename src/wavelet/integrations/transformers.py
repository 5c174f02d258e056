"""The Trainer of transformers in waves: `WaveletTrainer` in place of ``Trainer``, and nothing else changes."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from accelerate.optimizer import AcceleratedOptimizer
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import Trainer, TrainerCallback

from wavelet.engine import Wavelet
from wavelet.integrations.tools import check_options, end, is_trial, last_norm, replaced, travelling_with
from wavelet.training.arguments import Words
from wavelet.training.loss import num_targets
from wavelet.updates import rule_named

_TOLD = {
    "accumulate": "set gradient_accumulation_steps in TrainingArguments",
    "clip_grad_norm": "set max_grad_norm in TrainingArguments",
    "autocast": "set bf16=True in TrainingArguments",
    "compile": "set torch_compile=True in TrainingArguments",
    "scheduler": "the Trainer steps its own",
    "grad_scaler": "use bf16=True in TrainingArguments",
}
_IGNORED = -100
"""A label that no loss of transformers counts."""


class WaveletMixin:
    """Lets any Trainer train in waves: ``class WaveletSFTTrainer(WaveletMixin, SFTTrainer): pass``.

    Arguments, callbacks, logging, evaluation, saving and resuming are the Trainer's own; what ``TrainingArguments`` say
    of accumulation, clipping, precision and compiling is passed on. ``compute_loss`` gets a part of a batch and a copy
    of the model for it. The update has the mean over all tokens of its batches, or over their samples where there are
    no labels for each token. Under torchrun ranks agree as ``exchange`` says, without DDP.

    Args:
        wavelet_options: arguments of `wavelet.Wavelet`, such as ``{"budget": "1x"}``.

    Raises:
        ValueError: at the beginning of ``train()``, for what waves cannot do.
    """

    engine: Wavelet | None = None

    # The Trainer's:
    args: Any
    accelerator: Any
    model: Any
    callback_handler: Any
    optimizer: Any
    create_optimizer: Callable[..., Any]
    current_gradient_accumulation_steps: int

    def __init__(self, *args: Any, wavelet_options: Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        self._wavelet_options = check_options(wavelet_options or {}, _TOLD)
        self._while_training = ExitStack()
        self._taken: Tensor | None = None  # the loss that the Trainer would call backward of
        self._is_trying = False  # whether compute_loss only runs to be looked at
        self._norm: Callable[[], float | None] | None = None  # of the last gradient; None inside of a loss
        super().__init__(*args, **kwargs)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """As the Trainer's; once it has an optimizer, the waves are made for that."""
        create = self.create_optimizer  # maybe the user's own

        def create_and_begin(*args: Any, **kwargs: Any) -> Any:
            created = create(*args, **kwargs)
            self._end()  # of a try that has run out of memory
            optimizer = self.optimizer
            self._begin(optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer)
            return created

        try:
            with replaced(self, "create_optimizer", create_and_begin):
                output = super().train(*args, **kwargs)  # type: ignore[misc]
        except BaseException as error:
            self._end(error)
            raise
        self._end()
        return output

    def training_step(self, model: nn.Module, inputs: dict[str, Any], num_items_in_batch: Any = None) -> Tensor:
        """Hand a batch to the waves; gives what it adds to the loss that is logged."""
        assert self.engine is not None
        window, whole = self.current_gradient_accumulation_steps, self.args.gradient_accumulation_steps
        num_items, self._counts = self._num_items(inputs), num_items_in_batch is not None
        if not self.model.training:  # since an evaluation
            self.model.train()
        step = self.engine.step(inputs)
        self._norm = lambda: step.grad_norm
        if window < whole and self.accelerator.sync_gradients:
            self.engine.flush()  # the last update of an epoch has fewer batches
            self._norm = partial(last_norm, self.engine)
        share = 1 / window
        if num_items is not None and num_items_in_batch is not None:
            share = self._num_averaging * num_items / (float(num_items_in_batch) or math.nan)
        return torch.tensor(step.loss * share, device=self.args.device)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """As the Trainer's, with the gradient's norm, which is known later than elsewhere."""
        if self._is_trying:
            return
        if self._norm is not None and "loss" in logs and (norm := self._norm()) is not None:
            logs["grad_norm"] = norm
        super().log(logs, *args, **kwargs)  # type: ignore[misc]

    def _begin(self, optimizer: Optimizer) -> None:
        args, accelerator = self.args, self.accelerator
        _check(args, accelerator)
        for callback in self.callback_handler.callbacks:
            if type(callback).on_pre_optimizer_step is not TrainerCallback.on_pre_optimizer_step:
                warnings.warn(
                    f"{type(callback).__name__}.on_pre_optimizer_step finds no gradients in waves: what it does to "
                    "them has no effect.",
                    stacklevel=2,
                )
        options = {
            "accumulate": args.gradient_accumulation_steps,
            "clip_grad_norm": args.max_grad_norm or math.inf,  # for the norm, which is logged
            "autocast": torch.bfloat16 if accelerator.mixed_precision == "bf16" else None,
            "compile": bool(args.torch_compile),
            **self._wavelet_options,
        }
        self.engine = Wavelet(self.model, optimizer, self._loss, **options)
        without_ddp = partial(accelerator.prepare_model, evaluation_mode=True)
        for each in (
            travelling_with(optimizer, self.engine),
            replaced(accelerator, "backward", self._take_loss),
            replaced(accelerator, "clip_grad_norm_", lambda *_, **__: None),
            replaced(accelerator, "prepare_model", without_ddp),
        ):
            self._while_training.enter_context(each)

    def _end(self, error: BaseException | None = None) -> None:
        engine, self.engine, self._norm = self.engine, None, None
        self._while_training.close()
        if engine is not None:
            end(engine, error)

    def _loss(self, model: nn.Module, inputs: dict[str, Any]) -> dict[str, Any]:
        """The Trainer's own step, up to its backward, as if there were no other batches or ranks in the update."""
        assert self.engine is not None
        num_items, weight = self._num_items(inputs), self.loss_weight(inputs)
        self._is_trying = is_trial(self.engine, model)
        told = num_items * self._num_averaging if num_items is not None and self._counts else None
        window, self.current_gradient_accumulation_steps = self.current_gradient_accumulation_steps, 1
        self._norm = None
        me = self
        try:
            with ExitStack() as unchanged:
                if self._is_trying:
                    me = copy.copy(self)  # with the user's counters
                    unchanged.enter_context(replaced(model, "train", lambda *_: model))  # and the modes it is tried in
                super(WaveletMixin, me).training_step(model, inputs, told)  # type: ignore[misc]
        finally:
            self.current_gradient_accumulation_steps, self._is_trying = window, False
        loss, self._taken = self._taken, None
        assert loss is not None
        if type(self).loss_weight is WaveletMixin.loss_weight and num_targets(loss) is not None:
            weight = None  # the engine sees what it is a mean of
        return {"loss": loss, "weight": weight if rule_named(self.engine.update).whole_rounds else None}

    _loss.words = Words(  # type: ignore[attr-defined]
        weight="override loss_weight(inputs) to give {}",
        whole="gradient_accumulation_steps={} and wavelet_options={{'divide': False}}",
        model="compute_loss must use the model that it is given, and not self.model",
    )

    def loss_weight(self, inputs: Mapping[str, Any]) -> float | None:
        """How much a part of a batch counts, where that cannot be seen from the loss, as it can from a cross-entropy.

        By default as many labels as the Trainer takes the loss to be a mean of; None lets samples count alike. Override
        it if your ``compute_loss`` is another mean.
        """
        return self._num_items(inputs)

    def _num_items(self, inputs: Mapping[str, Any]) -> int | None:
        labels = inputs.get("shift_labels", inputs.get("labels"))
        if not isinstance(labels, Tensor) or not labels.dim() or labels.is_floating_point():
            return None
        if getattr(self, "_loss_shifts_labels", False) and "shift_labels" not in inputs and labels.dim() > 1:
            labels = labels[..., 1:]
        return int(labels.ne(_IGNORED).sum())

    @property
    def _num_averaging(self) -> int:
        """By how many ranks ``compute_loss`` multiplies, as DDP then takes their mean."""
        return int(self.accelerator.num_processes) if self.args.average_tokens_across_devices else 1

    def _take_loss(self, loss: Tensor, **_: Any) -> None:
        self._taken = loss


class WaveletTrainer(WaveletMixin, Trainer):
    """``transformers.Trainer`` in waves; see `WaveletMixin`."""


def _check(args: Any, accelerator: Any) -> None:
    """Refuse what waves cannot do.

    Raises:
        ValueError: naming the argument.
    """
    if args.n_gpu > 1:
        raise ValueError("one process has several GPUs: start one a GPU, with torchrun --nproc-per-node.")
    if args.deepspeed or args.fsdp:
        raise ValueError("waves need the whole model on each rank: leave deepspeed and fsdp out, or use Trainer.")
    if accelerator.mixed_precision not in ("no", "bf16"):
        raise ValueError(f"waves do not scale losses here, as {accelerator.mixed_precision} needs: use bf16=True.")
