"""Runs the training step of the Hugging Face Trainer through the engine, under the synchronous update rule."""

from __future__ import annotations

import copy
import dis
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import Trainer

from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.text.warnings import BudgetWarning, ScheduleWarning, WaveletWarning, warn
from wavelet.devices.gradients import has_gradients
from wavelet.integrations import trl
from wavelet.integrations.ddp import Buffers
from wavelet.integrations.gradient import Compute, ToolGradient
from wavelet.integrations.recording import Recording
from wavelet.integrations.summary import SUMMARY
from wavelet.integrations.tools import scale_of
from wavelet.safety.state.user_code import UserCode
from wavelet.waves.schedules import Schedule

_LOGGING = ("log", "track_loss_components", "store_metrics")
"""The methods through which losses log, in transformers, sentence-transformers and TRL."""
_WITH_SUPER = frozenset({"super", "__class__", "maybe_activation_offload_context"})
"""The names that a method may use and still count as only calling its base class's method.

The last name is TRL's. It does nothing here, since Wavelet does not run with activation offloading.
"""
_ACTING = ("BINARY", "INPLACE", "UNARY", "COMPARE", "FOR_ITER", "DELETE_ATTR", "DELETE_SUBSCR")
_STORING = ("STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL", "STORE_SUBSCR")
_CALLING = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX", "CALL_METHOD"})
"""The instructions that compute, assign and call, in Python 3.10 and later."""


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


class _Collected(NamedTuple):
    """A batch whose gradient is yet to be computed.

    Args:
        compute: The function that computes the loss of the batch or of a microbatch.
        metrics: The TRL metrics of the batch, which ``compute`` fills in.
        scale: The factor of the batch's gradient.
        share: The factor by which the Trainer multiplies the batch's loss for the log.
    """

    inputs: Any
    compute: Compute
    metrics: trl.Parts
    scale: Tensor
    share: Tensor


class _LoggedLoss:
    """Mirrors the Trainer's running sum of logged losses, in which an average replaces a loss that is not finite.

    This lets one step report several batches as the Trainer would have counted each of them.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._sum: Tensor | float = 0.0
        self._logged_at = None

    def increase_by(self, losses: Iterable[Tensor]) -> Tensor:
        """Return what the losses of the next batches add to the sum."""
        trainer = self._trainer
        if trainer._globalstep_last_logged != self._logged_at:
            self._sum, self._logged_at = 0.0, trainer._globalstep_last_logged
        num_updates = 1 + trainer.state.global_step - trainer._globalstep_last_logged
        increase: Any = 0.0
        for loss in losses:
            average = (self._sum + increase) / num_updates
            is_replaced = trainer.args.logging_nan_inf_filter
            increase = increase + (torch.where(loss.isfinite(), loss, average) if is_replaced else loss)
        return torch.as_tensor(increase)

    def add(self, loss: Tensor) -> None:
        """Note what a training step has returned."""
        increase = self.increase_by([loss.detach()])
        self._sum = self._sum + increase


class TrainerSteps:
    """Moves ``compute_loss`` into the backward of ``Trainer.training_step``, until ``stack`` closes.

    That step gets a loss of one, and scales it in whatever way it does. Its backward then runs the engine with that
    scale and fills in the real loss. Any other caller of ``compute_loss`` gets the ordinary loss with its graph.

    Where the batches of an update may overlap, all steps but the last only collect their batch and report a loss of
    zero. The last step runs all the batches, and reports what they add to the log.

    Args:
        trainer: A Trainer with `WaveletMixin`.
        buffers: Broadcasts the model's buffers to all ranks whenever DistributedDataParallel would.
    """

    def __init__(
        self, trainer: Any, optimizer: Optimizer, options: dict[str, Any], buffers: Buffers, stack: ExitStack
    ) -> None:
        self._trainer = trainer
        self._gradient = ToolGradient(trainer.model, optimizer, _defaults(trainer, options), stack, self._user_code)
        self.engine, self._buffers = self._gradient.engine, buffers
        self._plain_step, self._plain_loss = trainer.training_step, trainer.compute_loss
        self._plain_backward = trainer.accelerator.backward
        self._logged_loss = _LoggedLoss(trainer)
        self._may_be_collected = False  # whether no wrapper acts before or after this step
        self._pending: Any = None
        self._collected: list[_Collected] = []
        self._bounding_option = next((name for name in ("budget", "plan") if options.get(name)), None)
        self._num_taken = 0  # batches that have been handed to the engine, or collected for it
        self._has_own_backward = False  # whether this step has run a backward without the engine
        self._warnings: set[str] = set()
        stack.enter_context(replaced_attributes(trainer, training_step=self._training_step))

    def _training_step(self, *args: Any, **kwargs: Any) -> Any:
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
        if isinstance(loss, Tensor):
            self._logged_loss.add(loss)
        return loss

    def _user_code(self) -> UserCode:
        return user_code(self._trainer, self._plain_loss)

    def _report_own_backward(self, *, is_only_one: bool) -> None:
        option = self._bounding_option
        reason, remedy = _OWN_STEP if is_original(self._plain_backward, "accelerate") else _WRAPPED_BACKWARD
        if is_only_one and option:
            message = f"{option}= cannot hold, because {reason}: {remedy}."
            if not self._trainer._is_unedited:
                raise ValueError(message)
            self._warn_once(message, BudgetWarning)
        if is_only_one:
            self._trainer._schedule_log.note(Schedule("serial", reason=reason))
            self._warn_once(f"{reason}, so nothing is gained: {remedy}.", ScheduleWarning)
        elif option:
            self._warn_once(f"{option}= does not bound the further backward in training_step.", BudgetWarning)

    def _warn_once(self, message: str, category: type[WaveletWarning]) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            warn(message, category)

    def _postpone(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        if not _is_trainers_step(caller) or not is_original(self._plain_backward, "accelerate"):
            return self._plain_loss(model, inputs, *args, **kwargs)
        self._may_be_collected = _is_called_directly(caller)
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
        batch = _Collected(inputs, compute, metrics, scale, loss.detach().clone())
        batches, self._collected = [*self._collected, batch], []
        if not sync and self._may_collect(inputs):
            self._collected = batches
            loss.zero_()
            return
        if len(batches) == 1:
            computed = self._gradient.backward(inputs, compute, scale=scale, sync=sync)
            trl.merge_metrics(self._trainer, computed.recordings, metrics)
            loss.mul_(computed.step.loss_without_waiting())
        else:
            loss.copy_(self._run_together(batches, sync=sync))
        self._trainer._schedule_log.note(self.engine.schedule)

    def _may_collect(self, inputs: Any) -> bool:
        """Whether postponing this batch may pay, and nothing could notice that it has not run yet."""
        trainer = self._trainer
        if trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch", False):
            return False
        if trainer.args.include_num_input_tokens_seen not in (False, "no"):  # a loss may follow that count
            return False
        between_batches = [trainer._prepare_inputs, trainer.compute_loss_context_manager]
        between_batches += [callback.on_substep_end for callback in trainer.callback_handler.callbacks]
        if not self._may_be_collected or not all(is_defined_in(method, "transformers") for method in between_batches):
            return False
        return self.engine.runtime.gains_from_many(inputs)

    def _run_together(self, batches: list[_Collected], *, sync: bool) -> Tensor:
        """Add the gradients of some batches, and return what they add to the logged loss."""
        state = self._trainer.accelerator.gradient_state

        def compute(batch: _Collected, inputs: Any, recording: Recording) -> Any:
            with replaced_attributes(state, sync_gradients=sync and batch is batches[-1]):  # as in its own step
                return batch.compute(inputs, recording)

        results = self._gradient.backward_many(
            [batch.inputs for batch in batches],
            [partial(compute, batch) for batch in batches],
            scales=[batch.scale for batch in batches],
            sync=sync,
        )
        for computed in results[:-1]:  # the caller notes the last one
            assert computed.step.schedule is not None
            SUMMARY.count(computed.step.schedule)
        losses = []
        for batch, computed in zip(batches, results, strict=True):
            trl.merge_metrics(self._trainer, computed.recordings, batch.metrics)
            losses.append(batch.share * computed.step.loss_without_waiting())
        return self._logged_loss.increase_by(losses)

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
        if recording.is_whole:
            stack.enter_context(trl.whole_metrics(trainer, inputs, metrics))
        else:
            stack.enter_context(trl.recorded_metrics(trainer, inputs, recording, metrics))
        stack.enter_context(recording.postponing_logs(trainer, _LOGGING))
        with trl.without_switching_checkpointing(trainer):
            yield


def user_code(trainer: Any, function: Any) -> UserCode:
    """Return the `UserCode` for a trainer whose loss is computed by ``function``."""
    return UserCode(function, trainer, "trainer", postponed=_LOGGING)


def _is_trainers_step(frame: FrameType) -> bool:
    """Whether a frame runs the ``training_step`` that transformers defines, whatever has since replaced that method."""
    return frame.f_code.co_name == "training_step" and frame.f_globals.get("__name__") == Trainer.__module__


def _is_called_directly(step: FrameType) -> bool:
    """Whether the Trainer's own loop has called its step, through nothing that acts before or after it."""
    frame = step.f_back
    while frame is not None and frame.f_globals.get("__name__") != Trainer.__module__:
        is_ours = frame.f_globals.get("__name__", "").startswith("wavelet.")
        if not is_ours and not only_passes_on(frame.f_code):
            return False
        frame = frame.f_back
    return frame is not None


def _defaults(trainer: Any, options: dict[str, Any]) -> dict[str, Any]:
    options = dict(options)
    if trl.has_pairs(trainer):
        options.setdefault("split", trl.split_pairs)
    if trainer.args.torch_compile:  # microbatches of new shapes would compile the model again
        options.setdefault("microbatches", 1)
    if trl.switches_adapters(trainer) and options.get("waves") != 1:  # a backward beside that would skip the adapters
        options = {"microbatches": "auto" if options.get("divide", True) else None, **options, "waves": 1}
    return options


def is_defined_in(method: Any, package: str) -> bool:
    """Whether a method is a package's own. A wrapper copies the ``__module__`` of a function, but not its globals."""
    function = getattr(method, "__func__", method)
    return isinstance(function, FunctionType) and function.__globals__.get("__name__", "").startswith(f"{package}.")


def is_original(method: Any, package: str) -> bool:
    """Whether a method is a package's own, or a wrapper that only passes the call on to the package."""
    function = getattr(method, "__func__", method)
    if is_defined_in(function, package):
        return True
    if not isinstance(function, FunctionType) or not only_passes_on(function.__code__):
        return False
    variables = inspect.getclosurevars(function)
    callees = filter(callable, (*variables.nonlocals.values(), *variables.globals.values()))
    return all(isinstance(callee, type) or is_original(callee, package) for callee in callees if callee is not function)


@lru_cache
def only_passes_on(code: CodeType) -> bool:
    """Whether a function makes one call, and does nothing before or after it."""
    operations = [instruction.opname for instruction in dis.get_instructions(code)]
    if any(operation.startswith((*_ACTING, *_STORING)) for operation in operations):
        return False
    if "super" in code.co_names:
        return _WITH_SUPER.issuperset({*code.co_names, *code.co_freevars} - {code.co_name})
    has_context = any("WITH" in operation for operation in operations)
    return sum(operation in _CALLING for operation in operations) == 1 and not has_context
