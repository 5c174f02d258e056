"""Runs the training step of the Hugging Face Trainer through the engine, under the synchronous update rule."""

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType, FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import Trainer

from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.text.warnings import BudgetWarning, ScheduleWarning, WaveletWarning, warn
from wavelet.devices.gradients import has_gradients
from wavelet.engine.runner.context import BatchContext
from wavelet.integrations import trl
from wavelet.integrations.ddp import Buffers
from wavelet.integrations.gradient import ToolGradient
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import scale_of

_LOGGING = ("log", "track_loss_components", "store_metrics")
"""The methods through which losses log, in transformers, sentence-transformers and TRL."""


class _Bypass(NamedTuple):
    """Why a backward runs without the engine, and how to change that."""

    reason: str
    remedy: str


_OWN_STEP = _Bypass(
    "the trainer's own training_step runs the backward without Wavelet",
    "move its code into compute_loss, or let it call super().training_step",
)
_WRAPPED_BACKWARD = _Bypass(
    "a wrapper around accelerator.backward needs the plain loop's loss",
    "put it around training_step, or move its code into compute_loss",
)


class TrainerSteps:
    """Optimizes the models of each ``Trainer.training_step``, until ``stack`` closes.

    If a request or an exchange needs the engine's backward, ``compute_loss`` moves into the backward of that step. The
    step then gets a loss of one, and scales it in whatever way it does. Its backward runs the engine with that scale
    and fills in the real loss. Any other caller of ``compute_loss`` gets the ordinary loss with its graph.

    Args:
        trainer: A Trainer with `WaveletMixin`.
        buffers: Broadcasts the model's buffers to all ranks whenever DistributedDataParallel would.
    """

    def __init__(
        self, trainer: Any, optimizer: Optimizer, options: dict[str, Any], buffers: Buffers, stack: ExitStack
    ) -> None:
        self._trainer = trainer
        self._gradient = ToolGradient(trainer.model, optimizer, _defaults(trainer, options), stack)
        self.engine, self._buffers = self._gradient.engine, buffers
        self._plain_step, self._plain_loss = trainer.training_step, trainer.compute_loss
        self._plain_backward = trainer.accelerator.backward
        has_request = self._gradient.runner.chooser.may_split or options.get("autocast") or options.get("compile")
        self._needs_engine = bool(has_request) or self.engine.runtime.exchange.num_ranks > 1
        self._pending: Any = None
        self._bounding_option = next((name for name in ("budget", "plan") if options.get(name)), None)
        self._num_taken = 0  # batches that have been handed to the engine
        self._has_own_backward = False  # whether this step has run a backward without the engine
        self._warnings: set[str] = set()
        stack.enter_context(replaced_attributes(trainer, training_step=self._training_step))

    def _training_step(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        runner = self._gradient.runner
        with runner.unmanaged_batch():
            if self._needs_engine:
                loss = self._step_through_engine(model, inputs, *args, **kwargs)
            else:
                runner.prepare(BatchContext(inputs, runner.model, runner.options.tuning))
                loss = self._plain_step(model, inputs, *args, **kwargs)
        self._trainer._schedule_log.note(self.engine.schedule)
        return loss

    def _step_through_engine(self, *args: Any, **kwargs: Any) -> Any:
        trainer, num_taken = self._trainer, self._num_taken
        self._pending, self._has_own_backward = None, False
        # A callback may have wrapped either since the last step.
        self._plain_loss, self._plain_backward = trainer.compute_loss, trainer.accelerator.backward
        always_syncs = trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch", False)
        # The Trainer evaluates the model without DDP, so only training broadcasts buffers.
        self._buffers.before_batch(self.engine, syncs=trainer.accelerator.sync_gradients or always_syncs)
        with (
            replaced_attributes(trainer, compute_loss=self._postpone),
            replaced_attributes(trainer.accelerator, backward=self._backward),
        ):
            loss = self._plain_step(*args, **kwargs)
        # A step that calls loss.backward() shows only in the gradients. One that skips its batch leaves none.
        if self._has_own_backward or (not self._num_taken and has_gradients(trainer.model.parameters())):
            self._report_own_backward(is_only_one=self._num_taken == num_taken)
        if trainer.accelerator.sync_gradients:
            self._gradient.finish_update()
        return loss

    def _report_own_backward(self, *, is_only_one: bool) -> None:
        option = self._bounding_option
        reason, remedy = _OWN_STEP if is_defined_in(self._plain_backward, "accelerate") else _WRAPPED_BACKWARD
        if is_only_one and option:
            message = f"{option}= cannot hold, because {reason}: {remedy}."
            if not self._trainer._is_unedited:
                raise ValueError(message)
            self._warn_once(message, BudgetWarning)
        elif is_only_one and self._gradient.runner.chooser.may_split:
            self._warn_once(f"{reason}, so batches stay whole: {remedy}.", ScheduleWarning)
        elif option:
            self._warn_once(f"{option}= does not bound the further backward in training_step.", BudgetWarning)

    def _warn_once(self, message: str, category: type[WaveletWarning]) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            warn(message, category)

    def _postpone(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        if not _is_trainers_step(caller) or not is_defined_in(self._plain_backward, "accelerate"):
            return self._plain_loss(model, inputs, *args, **kwargs)
        metrics: trl.Parts = {}
        compute = partial(self._compute, partial(self._plain_loss, model), inputs, kwargs, metrics)
        self._pending = inputs, compute, metrics
        return torch.ones((), device=self._trainer.args.device)

    def _backward(self, loss: Tensor, **kwargs: Any) -> None:
        pending, self._pending, sync = self._pending, None, self._trainer.accelerator.sync_gradients
        if pending is None:
            self._has_own_backward = True
            self._plain_backward(loss, **kwargs)
            if sync:
                self._gradient.synchronize()
            return
        self._num_taken += 1
        inputs, compute, metrics = pending
        scale = loss.detach() * scale_of(self._plain_backward, loss.device)
        computed = self._gradient.backward(inputs, compute, scale=scale, sync=sync)
        trl.merge_metrics(self._trainer, computed.recordings, metrics)
        loss.mul_(computed.step.loss_without_waiting())

    def _compute(
        self,
        compute_loss: Callable[..., Any],
        whole: Any,
        kwargs: dict[str, Any],
        metrics: trl.Parts,
        inputs: Any,
        recording: Recording,
    ) -> Any:
        trainer = self._trainer
        if not recording.is_whole:
            if trainer._has_loss_weight:
                recording.notes["weight"] = trainer.loss_weight(inputs)
            if self._gradient.is_forced:
                kwargs = self._as_mean(whole, inputs, kwargs, recording)
        with recording_logs(trainer, inputs, recording, metrics), trainer.compute_loss_context_manager():
            return compute_loss(copy.copy(inputs), **kwargs)

    def _as_mean(self, whole: Any, inputs: Any, kwargs: dict[str, Any], recording: Recording) -> dict[str, Any]:
        """Give a microbatch its share of ``num_items_in_batch``, since a forced split averages the losses."""
        total, own = kwargs.get("num_items_in_batch"), self._trainer._num_items(inputs)
        if total is None or own is None:
            return kwargs
        recording.notes.setdefault("weight", own)
        return {**kwargs, "num_items_in_batch": total * own / self._trainer._num_items(whole) if own else total}


@contextmanager
def recording_logs(trainer: Any, inputs: Any, recording: Recording, metrics: trl.Parts) -> Iterator[None]:
    """Surround a call of the trainer's loss, whose logs and ``metrics`` must count only once for each batch."""
    with ExitStack() as stack:
        if not recording.is_whole:
            stack.enter_context(trl.recorded_metrics(trainer, inputs, recording, metrics))
            stack.enter_context(recording.postponing_logs(trainer, _LOGGING))
            stack.enter_context(trl.without_switching_checkpointing(trainer))
        yield


def _is_trainers_step(frame: FrameType) -> bool:
    """Whether a frame runs the ``training_step`` that transformers defines, whatever has since replaced that method."""
    return frame.f_code.co_name == "training_step" and frame.f_globals.get("__name__") == Trainer.__module__


def _defaults(trainer: Any, options: dict[str, Any]) -> dict[str, Any]:
    options = dict(options)
    if trl.has_pairs(trainer):
        options.setdefault("split", trl.split_pairs)
    if trainer.args.torch_compile:  # the compiler has the model, and microbatches would compile it again
        options.setdefault("microbatches", 1)
    return options


def is_defined_in(method: Any, package: str) -> bool:
    """Whether a method is a package's own. A wrapper copies the ``__module__`` of a function, but not its globals."""
    function = getattr(method, "__func__", method)
    return isinstance(function, FunctionType) and function.__globals__.get("__name__", "").startswith(f"{package}.")
