"""Runs Lightning's training step through the engine, under the synchronous update rule."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torchmetrics import Metric, MetricCollection

from wavelet._utils._torch.interception import without_modes
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.devices.gradients import Gradients, add_, give_gradients, multiply_, take_gradients
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.step import FinishedStep
from wavelet.integrations.gradient import ToolGradient, is_measuring
from wavelet.integrations.recording import Recording, StaleState
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.user_code import UserCode, WrappedLoss

_LOGGING = ("log", "log_dict")
_KNOWN_PACKAGES = ("wavelet", "lightning", "pytorch_lightning", "lightning_fabric")
"""The packages whose strategies and precision plugins run every backward that they are asked for."""


class LightningSteps:
    """Computes the gradient during the training step, and returns a loss whose backward hands it over.

    1. Lightning calls ``zero_grad()`` between step and backward, so an update's first gradient is kept aside meanwhile.
    2. The last update's gradients are freed before the step, unless the step or the zeroing may read them.
    3. If a hook may change the loss before its backward, each batch's gradient is kept aside. The backward then scales
       it, and the ranks synchronize only afterwards.

    Args:
        is_overridden: Lightning's function that tells whether a module or callback overrides the named hook.
        stack: The caller closes this stack when training ends, which removes the hooks.
    """

    def __init__(
        self, module: Any, options: dict[str, Any], is_overridden: Callable[[str, Any], bool], stack: ExitStack
    ) -> None:
        trainer = module.trainer

        def has_hook(name: str) -> bool:
            return any(is_overridden(name, owner) for owner in (module, *trainer.callbacks))

        self._module = module
        self._gradient = ToolGradient(module, trainer.optimizers[0], options, stack, partial(user_code, module))
        self.engine = self._gradient.engine
        self._zeroing_reads_gradients = (
            is_overridden("optimizer_zero_grad", module)
            or has_hook("on_before_zero_grad")
            or getattr(trainer.optimizers[0].zero_grad, "__func__", None) is not Optimizer.zero_grad
        )
        self._may_change_loss = has_hook("on_before_backward") or any(
            has_users_method(plugin, "pre_backward") for plugin in (trainer.strategy, trainer.precision_plugin)
        )
        self._finish_step: Callable[[], None] | None = None

    @cached_property
    def _step_reads_gradients(self) -> bool:
        """Whether the step may read ``.grad``. Found at the first batch, since a hook may set up the step's helpers."""
        reads = may_read_gradients(self._module)
        if reads and self._gradient.is_forced:
            warn(
                "training_step names .grad, but with microbatches= it does not find the last update's gradients "
                "there. Read them in on_before_optimizer_step.",
                ScheduleWarning,
            )
        return reads

    def training_step(self, batch: Any, *args: Any) -> Any:
        """Return what the module's ``training_step`` would return for the whole batch."""
        trainer = self._module.trainer
        accumulate, updates = trainer.accumulate_grad_batches, not trainer.fit_loop._should_accumulate()
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        loss_scale = 1.0 if scaler is None else scaler.scale(torch.ones((), device=self._module.device))
        parameters = [weight for group in trainer.optimizers[0].param_groups for weight in group["params"]]
        aside = self._set_aside(parameters)

        def compute(part: Any, recording: Recording) -> Any:
            with (
                aside.during_step(counts=recording.is_whole, has_all_samples=recording.has_all_samples),
                recording_logs(self._module, self.engine.runtime, recording),
            ):
                return self._module.training_step(part, *args)

        syncs_late = updates and self._may_change_loss
        syncs = updates and not syncs_late
        step, result, _ = self._gradient.backward(batch, compute, scale=loss_scale / accumulate, sync=syncs)
        output = result["loss"] if isinstance(result, Mapping) else result
        loss = torch.zeros(()) if output is None else output.detach()
        extra = {key: result[key] for key in result if key != "loss"} if isinstance(result, Mapping) else {}

        def note_step() -> None:
            norm: Any = _norm(parameters) / loss_scale if updates else None
            trainer.strategy.last_step = FinishedStep(step.number, loss.detach(), extra, norm)  # type: ignore[arg-type]

        note_step()
        self._finish_step = note_step if syncs_late else None
        aside.swap()
        if result is None:
            return None

        def hand_over(gradient: Tensor) -> None:
            if self._may_change_loss:
                unchanged = torch.ones_like(gradient) * loss_scale / accumulate
                aside.scale((gradient / unchanged).item())
            aside.hand_over()

        loss.requires_grad_().register_hook(hand_over)
        return {**extra, "loss": loss} if isinstance(result, Mapping) else loss

    def around_backward(self) -> AbstractContextManager[None]:
        """Surround the strategy's backward, so that the gradient is complete before ``on_after_backward``."""
        finish_step, self._finish_step = self._finish_step, None
        if finish_step is None:
            return nullcontext()
        plugin = self._module.trainer.precision_plugin
        plain_backward = plugin.backward

        def backward(*args: Any, **kwargs: Any) -> None:
            plain_backward(*args, **kwargs)
            self._gradient.synchronize()
            finish_step()

        return replaced_attributes(plugin, backward=backward)

    def _set_aside(self, optimized: list[nn.Parameter]) -> _GradientsAside:
        """Free the earlier gradients or set them aside, by the three rules in the class's docstring."""
        trainer = self._module.trainer
        begins_update = trainer.fit_loop.epoch_loop.batch_idx % trainer.accumulate_grad_batches == 0
        parameters = optimized if begins_update else []
        if not (self._step_reads_gradients or self._zeroing_reads_gradients):
            take_gradients(parameters)
        if self._may_change_loss:
            parameters = list(dict.fromkeys([*optimized, *self._module.parameters()]))
        return _GradientsAside(parameters, is_shown=self._step_reads_gradients)


class _GradientsAside:
    """Holds the earlier gradients of some parameters while the engine runs, and then the batch's until the backward."""

    def __init__(self, parameters: list[nn.Parameter], *, is_shown: bool) -> None:
        self._parameters = parameters
        self._is_shown = is_shown
        self._held = take_gradients(parameters)
        self._left_by_step: Gradients | None = None

    @contextmanager
    def during_step(self, *, counts: bool, has_all_samples: bool) -> Iterator[None]:
        """Surround a call of the step. If it ``counts``, what it leaves in ``.grad`` is not the batch's gradient.

        A microbatch is shown nothing, since another wave may be writing to ``.grad``. The engine notices its reads.
        """
        if not (counts or (self._is_shown and has_all_samples)):
            yield
            return
        with without_modes():
            engine_gradients = take_gradients(self._parameters)
            if self._is_shown:
                self._show_copies()
        try:
            yield
        finally:
            with without_modes():
                left = take_gradients(self._parameters)
                give_gradients(self._parameters, engine_gradients)
        if counts:
            self._left_by_step = left

    def swap(self) -> None:
        """Take the batch's gradients, and leave ``.grad`` as Lightning's own call of the step would."""
        earlier, self._held = self._held, take_gradients(self._parameters)
        left, self._left_by_step = self._left_by_step, None
        if left is not None and self._is_shown:
            earlier = left
        elif left is not None:
            add_(earlier, left)
        give_gradients(self._parameters, earlier)

    def scale(self, factor: float) -> None:
        """Multiply the batch's gradients."""
        if factor != 1:
            multiply_(self._held, factor)

    def hand_over(self) -> None:
        """Add the batch's gradients to ``.grad``."""
        total = take_gradients(self._parameters)
        add_(total, self._held)
        give_gradients(self._parameters, total)
        self._held = []

    def _show_copies(self) -> None:
        """Put copies of the earlier gradients into ``.grad``, since the step may write to them and be called again.

        The copies take each parameter's dtype, which a check may have widened.
        """
        for parameter, gradient in zip(self._parameters, self._held, strict=True):
            if gradient is not None:
                parameter.grad = gradient.to(parameter.dtype, copy=True)


def may_read_gradients(module: Any) -> bool:
    """Whether the code of a module's step names ``.grad``."""
    loss = WrappedLoss(module.training_step, partial(user_code, module))
    return Reach(loss, ModuleTree(module)).may_read_gradients()


def has_users_method(plugin: object, name: str) -> bool:
    """Whether the user has overridden or replaced a method of a strategy or a precision plugin."""
    if name in vars(plugin):
        return True
    owners = (base for base in type(plugin).__mro__ if name in vars(base))
    return any(owner.__module__.partition(".")[0] not in _KNOWN_PACKAGES for owner in owners)


def user_code(module: Any) -> UserCode:
    """Say where the loss of a module is computed."""
    return UserCode(module.training_step, module, postponed=_LOGGING)


@contextmanager
def recording_logs(module: Any, runtime: Runtime, recording: Recording) -> Iterator[None]:
    """Surround a call of ``training_step``, whose logs and metrics must count only once for each batch."""
    with ExitStack() as stack:
        stack.enter_context(recording.postponing_logs(module, _LOGGING))
        if _replaces_metrics(runtime, recording):
            stand_ins = [
                (metric, _stand_ins(path, metric, runtime, recording, stack))
                for path, metric in list(module.named_modules())
                if isinstance(metric, (Metric, MetricCollection))
            ]
            for metric, calls in stand_ins:
                stack.enter_context(replaced_attributes(metric, **calls))
        with module.trainer.precision_plugin.train_step_context():
            yield


def _replaces_metrics(runtime: Runtime, recording: Recording) -> bool:
    """Whether calls of torchmetrics are intercepted, since a forward that is split or skips may change no module.

    In any other forward they run as usual, so that the step may use a metric's value.
    """
    if runtime.is_auditing_whole_batch:  # the audit restores the metrics, as it does all modules
        return False
    return not recording.is_whole or runtime.is_skipping or runtime.is_comparing_real_run


def _stand_ins(
    path: str, metric: nn.Module, runtime: Runtime, recording: Recording, stack: ExitStack
) -> dict[str, Any]:
    names = "forward", "update", "compute", "reset"
    if is_measuring(runtime):
        clone = copy.deepcopy(metric)
        return {name: getattr(clone, name) for name in names}
    if runtime.options.tuning.forces_microbatches:  # there is no way back to the whole batch, should a value be used
        return {}

    def postpone(name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        for member in metric.modules():
            if isinstance(member, Metric):
                stale = dict.fromkeys([*member._defaults, "_update_count"], StaleState())
                stack.enter_context(replaced_attributes(member, **stale))
        return recording.postponed(f"{path}.{name}", method)(*args, **kwargs)

    return {name: partial(postpone, name, getattr(metric, name)) for name in names}


def _norm(parameters: list[Tensor]) -> Tensor:
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    return nn.utils.get_total_norm([grad.coalesce().values() if grad.is_sparse else grad for grad in gradients])
