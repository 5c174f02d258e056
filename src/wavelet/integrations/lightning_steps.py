"""Runs Lightning's training step through the engine, under the synchronous update rule."""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torchmetrics import Metric, MetricCollection

from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.phases import Phase
from wavelet.devices.gradients import add_, give_gradients, multiply_, take_gradients
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.step import FinishedStep
from wavelet.integrations.gradient import ToolGradient
from wavelet.integrations.recording import Recording, StaleState
from wavelet.model.loss import detached

_LOGGING = ("log", "log_dict")
_KNOWN_PACKAGES = ("wavelet", "lightning", "pytorch_lightning", "lightning_fabric")
"""The packages whose strategies and precision plugins run every backward that they are asked for."""


class LightningSteps:
    """Computes the gradient during the training step, and returns a loss whose backward hands it over.

    1. Lightning calls ``zero_grad()`` between step and backward, so an update's first gradient is kept aside meanwhile.
    2. The step of a whole batch finds the last update's gradients in ``.grad``. They are freed after it, unless the
       zeroing may read them. Microbatches and budgets free them before.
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
        self._gradient = ToolGradient(module, trainer.optimizers[0], options, stack)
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
                aside.during_step() if recording.is_whole else nullcontext(),
                recording_logs(self._module, self.engine.runtime, recording),
            ):
                return self._module.training_step(part, *args)

        syncs_late = updates and self._may_change_loss
        syncs = updates and not syncs_late
        step, result, _ = self._gradient.backward(batch, compute, scale=loss_scale / accumulate, sync=syncs)
        output = result["loss"] if isinstance(result, Mapping) else result
        loss = torch.zeros(()) if output is None else output.detach()
        extra = {key: result[key] for key in result if key != "loss"} if isinstance(result, Mapping) else {}

        logged = detached(extra)  # a graph would outlive the batch, and keep the trainer from being copied

        def note_step() -> None:
            norm: Any = _norm(parameters) / loss_scale if updates else None
            trainer.strategy.last_step = FinishedStep(step.number, loss.detach(), logged, norm)  # type: ignore[arg-type]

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
        stale = [] if self._zeroing_reads_gradients else parameters
        if self._gradient.runner.chooser.may_split:
            take_gradients(stale)
        if self._may_change_loss:
            parameters = list(dict.fromkeys([*optimized, *self._module.parameters()]))
        return _GradientsAside(parameters, stale)


class _GradientsAside:
    """Holds the earlier gradients of some parameters while the engine runs, and then the batch's until the backward.

    Args:
        stale: The parameters whose earlier gradients only the step can read, since they are cleared after it.
    """

    def __init__(self, parameters: list[nn.Parameter], stale: list[nn.Parameter]) -> None:
        self._parameters = parameters
        self._stale = stale
        self._held = take_gradients(parameters)

    @contextmanager
    def during_step(self) -> Iterator[None]:
        """Surround the step of a whole batch, which finds ``.grad`` as Lightning has left it, and may change it."""
        engine_gradients = take_gradients(self._parameters)
        give_gradients(self._parameters, self._held)
        try:
            yield
        finally:
            take_gradients(self._stale)
            self._held = take_gradients(self._parameters)
            give_gradients(self._parameters, engine_gradients)

    def swap(self) -> None:
        """Take the batch's gradients, and leave ``.grad`` as Lightning's own call of the step would."""
        earlier, self._held = self._held, take_gradients(self._parameters)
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


def has_users_method(plugin: object, name: str) -> bool:
    """Whether the user has overridden or replaced a method of a strategy or a precision plugin."""
    if name in vars(plugin):
        return True
    owners = (base for base in type(plugin).__mro__ if name in vars(base))
    return any(owner.__module__.partition(".")[0] not in _KNOWN_PACKAGES for owner in owners)


@contextmanager
def recording_logs(module: Any, runtime: Runtime, recording: Recording) -> Iterator[None]:
    """Surround a call of ``training_step``, whose logs and metrics must count only once for each batch."""
    with ExitStack() as stack:
        stack.enter_context(recording.postponing_logs(module, _LOGGING))
        if not recording.is_whole:
            stand_ins = [
                (metric, _stand_ins(path, metric, runtime, recording, stack))
                for path, metric in list(module.named_modules())
                if isinstance(metric, (Metric, MetricCollection))
            ]
            for metric, calls in stand_ins:
                stack.enter_context(replaced_attributes(metric, **calls))
        with module.trainer.precision_plugin.train_step_context():
            yield


def _stand_ins(
    path: str, metric: nn.Module, runtime: Runtime, recording: Recording, stack: ExitStack
) -> dict[str, Any]:
    names = "forward", "update", "compute", "reset"
    if runtime.rehearsals.phase is Phase.MEASURING:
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
