"""The Trainer's training step under the default rule."""

from __future__ import annotations

import copy
import inspect
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import Trainer

from wavelet.integrations import trl
from wavelet.integrations.ddp import Buffers
from wavelet.integrations.gradient import ToolGradient
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import replaced, scale_of
from wavelet.waves.checks.module_changes import ModuleChanges
from wavelet.waves.refusal import Code

_LOGGING = ("log", "track_loss_components", "store_metrics")
"""The methods through which losses log, in transformers, sentence-transformers and TRL."""


class TrainerSteps:
    """Moves ``compute_loss`` into the backward of ``Trainer.training_step``, until ``stack`` closes.

    That step gets a loss of one, and scales it in whatever way it does. Its backward then runs the engine with that
    scale and fills in the real loss. Any other caller of ``compute_loss`` gets the ordinary loss with its graph.
    """

    def __init__(
        self, trainer: Any, optimizer: Optimizer, options: dict[str, Any], buffers: Buffers, stack: ExitStack
    ) -> None:
        self._trainer, self._gradient = (
            trainer,
            ToolGradient(trainer.model, optimizer, _defaults(trainer, options), stack),
        )
        self.engine, self._buffers = self._gradient.engine, buffers
        self._plain_step, self._plain_loss = trainer.training_step, trainer.compute_loss
        self._plain_backward = trainer.accelerator.backward
        self._pending: Any = None
        self._metrics: trl.Parts = {}
        stack.enter_context(replaced(trainer, "training_step", self._training_step))

    def _training_step(self, *args: Any, **kwargs: Any) -> Any:
        trainer, self._pending = self._trainer, None
        always_syncs = trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch", False)
        # The Trainer evaluates the model without DDP, so only training broadcasts buffers.
        self._buffers.before_batch(self.engine, syncs=trainer.accelerator.sync_gradients or always_syncs)
        with (
            replaced(trainer, "compute_loss", self._postpone),
            replaced(trainer.accelerator, "backward", self._backward),
        ):
            loss = self._plain_step(*args, **kwargs)
        if trainer.accelerator.sync_gradients:
            self._gradient.finish_update()
        return loss

    def _postpone(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if sys._getframe(1).f_code is not inspect.unwrap(Trainer.training_step).__code__:
            return self._plain_loss(model, inputs, *args, **kwargs)
        self._pending = inputs, partial(self._compute, model, inputs, kwargs)
        return torch.ones((), device=self._trainer.args.device)

    def _backward(self, loss: Tensor, **kwargs: Any) -> None:
        pending, self._pending, sync = self._pending, None, self._trainer.accelerator.sync_gradients
        if pending is None:
            self._plain_backward(loss, **kwargs)
            if sync:
                self._gradient.synchronize()
            return
        scale = loss.detach() * scale_of(self._plain_backward, loss.device)
        self._metrics.clear()
        computed = self._gradient.backward(*pending, scale=scale, sync=sync)
        trl.merge_metrics(self._trainer, computed.recordings, self._metrics)
        loss.mul_(computed.step.loss_without_waiting())

    def _compute(
        self, model: nn.Module, whole: Any, kwargs: dict[str, Any], inputs: Any, recording: Recording | None
    ) -> Any:
        trainer = self._trainer
        with ExitStack() as stack:
            if recording is not None:
                if trainer._has_loss_weight:
                    recording.notes["weight"] = trainer.loss_weight(inputs)
                if self._gradient.is_forced:
                    kwargs = self._as_mean(whole, inputs, kwargs, recording)
                if self.engine.checking:
                    stack.enter_context(_unchanged(trainer, recording))
                stack.enter_context(trl.recorded_metrics(trainer, inputs, recording, self._metrics))
                for name in filter(partial(hasattr, trainer), _LOGGING):
                    stack.enter_context(replaced(trainer, name, recording.postponed(name, getattr(trainer, name))))
            else:
                stack.enter_context(trl.whole_metrics(trainer, inputs, self._metrics))
            with trainer.compute_loss_context_manager():
                return self._plain_loss(model, copy.copy(inputs), **kwargs)

    def _as_mean(self, whole: Any, inputs: Any, kwargs: dict[str, Any], recording: Recording) -> dict[str, Any]:
        """Give a microbatch its share of ``num_items_in_batch``, since a forced split averages the losses."""
        total, own = kwargs.get("num_items_in_batch"), self._trainer._num_items(inputs)
        if total is None or own is None:
            return kwargs
        recording.notes.setdefault("weight", own)
        return {**kwargs, "num_items_in_batch": total * own / self._trainer._num_items(whole) if own else total}


def _defaults(trainer: Any, options: dict[str, Any]) -> dict[str, Any]:
    options = dict(options)
    if trl.has_pairs(trainer):
        options.setdefault("split", trl.split_pairs)
    if trainer.args.torch_compile:  # microbatches of new shapes would compile the model again
        options.setdefault("microbatches", 1)
    if trl.switches_adapters(trainer) and options.get("waves") != 1:  # a backward beside that would skip the adapters
        options = {"microbatches": "auto" if options.get("divide", True) else None, **options, "waves": 1}
    return options


@contextmanager
def _unchanged(trainer: Any, recording: Recording) -> Iterator[None]:
    """Undo what a loss changes in the trainer's attributes, and then refuse to split."""
    holder = nn.Module()
    vars(holder).update(_containers("trainer", vars(trainer), depth=3))
    state = ModuleChanges(holder)
    try:
        yield
    finally:
        if changed := state.changed():
            state.restore()
            recording.refuse(Code.CHANGES_STATE, f"compute_loss changes {changed!r}")


def _containers(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    yield path, value
    if depth and isinstance(value, dict):
        for key, item in value.items():
            yield from _containers(f"{path}.{key}", item, depth - 1)
