"""Runs Lightning's validation, test and prediction steps with fast kernels and without work on padding."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from wavelet.integrations.evaluation import EvaluationStep, ToolEvaluations
from wavelet.integrations.lightning_steps import user_code
from wavelet.integrations.summary import SUMMARY

_STATELESS_PRECISIONS = frozenset({"Precision", "MixedPrecision", "HalfPrecision", "DoublePrecision"})
"""The plugins whose context may surround a step any number of times. That of 8-bit floats updates their scales."""


def evaluation_step(strategy: Any, stage: str, plain_step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Return what the strategy's ``plain_step`` returns in the stage "validation", "test" or "predict".

    Args:
        strategy: Wavelet's Lightning strategy. It holds the options, and keeps the results of checks between batches.
        plain_step: Lightning's own method for the stage. Checks and audits may call the method several times for one
            batch, but ``self.log`` takes effect once. With ``fast_evaluation=False``, or if `_obstacle` gives a reason,
            the method is called once and unchanged.
    """
    if not strategy._has_fast_evaluation:
        SUMMARY.note_evaluation_left_alone()
        return plain_step(*args, **kwargs)
    module = strategy.lightning_module
    evaluations = ToolEvaluations.started_for(strategy, strategy._options)
    if reason := _obstacle(strategy, args):
        evaluations.note_plain_batch(reason)
        return plain_step(*args, **kwargs)
    if torch.is_inference_mode_enabled() and module.device.type == "cpu":
        _make_metrics_writable(module)
    batch, *indexes = args
    step = EvaluationStep(
        kind=stage,
        model=module,
        call=lambda samples: plain_step(samples, *indexes, **kwargs),
        code=user_code(module)._replace(function=getattr(module, f"{stage}_step")),
    )
    return evaluations.run(step, batch)


def _obstacle(strategy: Any, args: tuple[Any, ...]) -> str:
    """Return why the step must run once and as it is, or an empty string."""
    if not args or isinstance(args[0], Iterator):
        return "the step takes its batches from dataloader_iter"
    if strategy.model is not strategy.lightning_module:
        return "DistributedDataParallel wraps the module"
    if (plugin := type(strategy.precision_plugin).__name__) not in _STATELESS_PRECISIONS:
        return f"the precision plugin {plugin} surrounds the step"
    if torch.is_grad_enabled():  # as in on_validation_model_eval, for a step that takes derivatives
        return "a hook has turned gradients on"
    return ""


def _make_metrics_writable(module: nn.Module) -> None:
    """Replace the inference tensors among the metrics' states, to which a step could not add under ``no_grad``."""
    copies: dict[Tensor, Tensor] = {}  # the metrics of a collection may share their states
    with torch.inference_mode(False):
        for metric in module.modules():
            for name in metric._defaults if isinstance(metric, Metric) else ():
                state = getattr(metric, name)
                if isinstance(state, Tensor) and state.is_inference():
                    setattr(metric, name, copies.setdefault(state, state.clone()))
