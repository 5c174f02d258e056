"""Runs the Trainer's ``prediction_step`` with fast kernels and without work on padding.

Both ``evaluate`` and ``predict`` run each batch through that method.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch import nn

from wavelet._utils.attributes import replaced_attributes
from wavelet.batch.layouts import Padding
from wavelet.batch.padding import find_sides, padding_ids_of
from wavelet.engine.evaluation.runtime import GENERATES
from wavelet.integrations import trl
from wavelet.integrations.evaluation import EvaluationStep, ToolEvaluations
from wavelet.integrations.tools import obstacle_of
from wavelet.integrations.trainer_steps import is_defined_in, user_code


def prediction_step(
    trainer: Any, plain_step: Callable[..., Any], model: nn.Module, inputs: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Return what ``plain_step(model, inputs, *args, **kwargs)`` returns.

    Args:
        trainer: A Trainer with `WaveletMixin`. It holds the options, and keeps the results of checks between batches.
        plain_step: The Trainer's own ``prediction_step``. Checks and audits may call the method several times for one
            batch. If `_obstacle` gives a reason, the method is called once and unchanged.
    """
    options = trainer._wavelet_options
    if trl.has_pairs(trainer):
        options = {"split": trl.split_pairs, **options}
    evaluations = ToolEvaluations.started_for(trainer, options)
    is_loss_only = bool(args[0] if args else kwargs.get("prediction_loss_only"))
    if reason := _obstacle(trainer, inputs, is_loss_only=is_loss_only):
        evaluations.note_plain_batch(reason)
        return plain_step(model, inputs, *args, **kwargs)
    step = EvaluationStep(
        kind=is_loss_only,
        model=model,
        call=lambda samples: plain_step(model, samples, *args, **kwargs),
        code=user_code(trainer, plain_step),
        surround=partial(trl.without_switching_checkpointing, trainer),
    )
    with _counting_labels_once(trainer, plain_step, inputs):
        return evaluations.run(step, inputs)


def _obstacle(trainer: Any, inputs: Any, *, is_loss_only: bool) -> str:
    """Return why the step must run once and as it is, or an empty string."""
    if getattr(trainer.args, "predict_with_generate", False) and not is_loss_only:
        return GENERATES.text
    # A usual recipe for ROUGE decodes the best token at all positions, also where the label is -100.
    if not is_loss_only and getattr(trainer.model, "can_generate", lambda: False)() and _is_padded(trainer, inputs):
        return "a language model's predictions may be decoded together with their padding"
    if not is_defined_in(trainer._prepare_inputs, "transformers"):  # GRPO samples and rewards its completions there
        return "the trainer prepares its inputs in a way of its own, which may generate"
    if wrapper := obstacle_of(trainer.accelerator):
        return f"the trainer uses {wrapper}"
    return ""


def _is_padded(trainer: Any, inputs: Any) -> bool:
    """A batch on a GPU is not looked at, since the host would wait for it, and it gains nothing anyway."""
    if trainer.args.device.type != "cpu":
        return False
    padding_ids = padding_ids_of(list(trainer.model.modules()))
    return Padding(inputs, partial(find_sides, padding_ids=padding_ids)).real_share() < 1


def _counting_labels_once(trainer: Any, plain_step: Callable[..., Any], inputs: Any) -> AbstractContextManager[Any]:
    """The Trainer's own step adds up the labels of all ranks. Do that first, since one rank may repeat its step."""
    has_other_ranks = trainer.accelerator.num_processes > 1 and trainer.args.device.type == "cpu"
    if not (has_other_ranks and is_defined_in(plain_step, "transformers")):
        return nullcontext()
    count = trainer._get_num_items_in_batch([inputs], trainer.args.device)
    return replaced_attributes(trainer, _get_num_items_in_batch=lambda *_: count)
