"""Lightning's training step under the default rule."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection

from wavelet._utils._torch.interception import without_modes
from wavelet._utils.attributes import replaced_attributes
from wavelet.devices.gradients import Gradients, add_, give_gradients, take_gradients
from wavelet.engine.common.runtime import Runtime
from wavelet.engine.common.step import FinishedStep
from wavelet.integrations.gradient import ToolGradient, is_measuring
from wavelet.integrations.recording import Recording, StaleState
from wavelet.waves.checks.user_code import UserCode

_LOGGING = ("log", "log_dict")


class LightningSteps:
    """Computes the gradient during the training step, and returns a loss whose backward hands it over.

    Lightning calls ``zero_grad()`` between the two, so the first gradient of an update is kept aside until then.
    """

    def __init__(
        self, module: Any, options: dict[str, Any], is_overridden: Callable[[str, Any], bool], stack: ExitStack
    ) -> None:
        self._module = module
        self._gradient = ToolGradient(module, module.trainer.optimizers[0], options, stack, partial(user_code, module))
        self.engine = self._gradient.engine
        self._keeps_old_gradients = is_overridden("optimizer_zero_grad", module) or any(
            is_overridden("on_before_zero_grad", each) for each in (module, *module.trainer.callbacks)
        )

    def training_step(self, batch: Any, *args: Any) -> Any:
        """Return what the module's ``training_step`` would return for the whole batch."""
        trainer = self._module.trainer
        accumulate, updates = trainer.accumulate_grad_batches, not trainer.fit_loop._should_accumulate()
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        loss_scale = 1.0 if scaler is None else scaler.scale(torch.ones((), device=self._module.device))
        parameters = [each for group in trainer.optimizers[0].param_groups for each in group["params"]]
        zeroed = parameters if trainer.fit_loop.epoch_loop.batch_idx % accumulate == 0 else []
        old = take_gradients(zeroed)
        if not self._keeps_old_gradients:
            old = [None] * len(zeroed)
        of_own_backward: Gradients = [None] * len(zeroed)

        def compute(part: Any, recording: Recording) -> Any:
            with recording_logs(self._module, self.engine.runtime, recording):
                result = self._module.training_step(part, *args)
            if recording.is_whole:  # what a backward inside the step has left is zeroed with the old gradients
                with without_modes():
                    of_own_backward[:] = take_gradients(zeroed)
            return result

        step, result, _ = self._gradient.backward(batch, compute, scale=loss_scale / accumulate, sync=updates)
        if self._keeps_old_gradients:
            add_(old, of_own_backward)
        output = result["loss"] if isinstance(result, Mapping) else result
        loss = torch.zeros(()) if output is None else output.detach()
        norm: Any = _norm(parameters) / loss_scale if updates else None
        extra = {key: result[key] for key in result if key != "loss"} if isinstance(result, Mapping) else {}
        trainer.strategy.last_step = FinishedStep(step.number, loss.detach(), extra, norm)  # type: ignore[arg-type]
        new = take_gradients(zeroed)
        give_gradients(zeroed, old)
        if result is None:
            return None

        def hand_over(_: Tensor) -> None:
            total = take_gradients(zeroed)
            add_(total, new)
            give_gradients(zeroed, total)
            new.clear()

        loss.requires_grad_().register_hook(hand_over)
        return {**extra, "loss": loss} if isinstance(result, Mapping) else loss


def user_code(module: Any) -> UserCode:
    """Say where the loss of a module is computed."""
    return UserCode(module.training_step, module, postponed=_LOGGING)


@contextmanager
def recording_logs(module: Any, runtime: Runtime, recording: Recording) -> Iterator[None]:
    """Surround a call of ``training_step``, whose logs and metrics must count only once for each batch."""
    with ExitStack() as stack:
        logging = {name: recording.postponed_log(name, getattr(module, name)) for name in _LOGGING}
        stack.enter_context(replaced_attributes(module, **logging))
        if _replaces_metrics(runtime, recording):
            metrics = [each for each in module.named_modules() if isinstance(each[1], (Metric, MetricCollection))]
            for metric, calls in [(each, _stand_ins(path, each, runtime, recording, stack)) for path, each in metrics]:
                stack.enter_context(replaced_attributes(metric, **calls))
        with module.trainer.precision_plugin.train_step_context():
            yield


def _replaces_metrics(runtime: Runtime, recording: Recording) -> bool:
    """A forward that is split or skips may change no module. In any other, the step may use a metric's value."""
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
    gradients = [each.grad for each in parameters if each.grad is not None]
    return nn.utils.get_total_norm([each.coalesce().values() if each.is_sparse else each for each in gradients])
