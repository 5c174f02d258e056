"""Support for TRL's trainers: keeps preference pairs together, and merges the metrics of microbatches.

The merged metrics equal the whole batch's. TRL itself is not imported.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet._utils.attributes import replaced_attributes
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import num_labels

Parts = dict[str, list[tuple[float, int]]]
"""For each metric of one batch, pairs of a value and the number of items that the value is a mean over."""

_EXTREME_REWARDS = {"min_reward": min, "max_reward": max}
_EXTREME_CLIP_RATIOS = {"clip_ratio/low_min": min, "clip_ratio/high_max": max}
_EXTREMES = _EXTREME_REWARDS | _EXTREME_CLIP_RATIOS
_CLIP_RATIOS = ("clip_ratio/low_mean", "clip_ratio/high_mean", "clip_ratio/region_mean", "cispo_clip_ratio")
_CHECKPOINTING_SWITCHES = [
    f"{kind}_checkpointing_{verb}" for kind in ("activation", "gradient") for verb in ("enable", "disable")
]


def is_a(trainer: Any, *names: str) -> bool:
    """Whether the trainer derives from one of these classes of TRL."""
    return any(base.__module__.startswith("trl.") and base.__name__ in names for base in type(trainer).__mro__)


def has_pairs(trainer: Any) -> bool:
    """Whether batches hold all chosen answers, followed by all rejected ones."""
    return is_a(trainer, "DPOTrainer", "RewardTrainer")


def uses_stock_loss(trainer: Any) -> bool:
    """Whether the trainer uses TRL's unmodified SFT, DPO or reward loss.

    These losses communicate with other ranks only to gather metrics, which `merge_metrics` can do in their place.
    """
    methods = (getattr(type(trainer), name, None) for name in ("compute_loss", "_compute_loss"))
    is_unchanged = all(method is None or method.__module__.startswith("trl.") for method in methods)
    return is_a(trainer, "SFTTrainer", "DPOTrainer", "RewardTrainer") and is_unchanged and not trainer.compute_loss_func


def split_pairs(batch: Mapping[str, Any]) -> tuple[int, Callable[[list[int]], Any]]:
    """Return the number of pairs in a batch, and a function that selects pairs by their indices.

    The batch is treated as a single sample unless each field is a tensor with one row per answer or per pair.
    """
    count = len(batch.get("input_ids", ())) // 2
    if not all(isinstance(field, Tensor) and field.shape[:1] in ((count,), (2 * count,)) for field in batch.values()):
        return 1, lambda _: batch

    def select(pairs: list[int]) -> dict[str, Tensor]:
        answers = [*pairs, *(count + pair for pair in pairs)]
        return {name: value[pairs if len(value) == count else answers] for name, value in batch.items()}

    return count, select


def without_switching_checkpointing(trainer: Any) -> AbstractContextManager[Any]:
    """Keep TRL from turning checkpointing off and on around its reference model.

    TRL switches only to avoid a warning. The switching changes the modules, which the backward of the previous
    microbatch may be running again.
    """
    if not is_a(trainer, "DPOTrainer", "KTOTrainer"):
        return nullcontext()
    return replaced_attributes(trainer.model, **dict.fromkeys(_CHECKPOINTING_SWITCHES, lambda *_, **__: None))


@contextmanager
def separate_metrics(trainer: Any) -> Iterator[dict[str, list[float]]]:
    """Collect the training metrics apart from the trainer's, and count tokens from zero."""
    metrics: dict[str, list[float]] = defaultdict(list)
    fresh = {"_metrics": {"train": metrics}, "_total_train_tokens": 0}
    with replaced_attributes(trainer, **(fresh if is_a(trainer, "_BaseTrainer", "BaseTrainer") else {})):
        yield metrics


@contextmanager
def _on_this_rank(trainer: Any) -> Iterator[dict[str, list[float]]]:
    """Collect the metrics in a temporary dict.

    For TRL's stock losses, also turn off gathering across the ranks, since other ranks may call the loss less often.
    """
    gathers = dict.fromkeys(("gather", "gather_for_metrics"), torch.atleast_1d) if uses_stock_loss(trainer) else {}
    with separate_metrics(trainer) as metrics, replaced_attributes(trainer.accelerator, **gathers):
        yield metrics


@contextmanager
def recorded_metrics(trainer: Any, inputs: Mapping[str, Any], recording: Recording, parts: Parts) -> Iterator[None]:
    """Record the metrics of a microbatch.

    A metric that `_weights` lists is noted with its count, for `merge_metrics`. The engine merges any other metric as
    an output of the loss, and the merged value then goes into ``parts``.
    """
    weights = _weights(trainer, inputs)
    with _on_this_rank(trainer) as metrics:
        yield
    parts.clear()
    append = recording.postponed("metric", lambda name, value: parts.setdefault(name, []).append((value, 1)))
    known = recording.notes["metrics"] = {}
    for name, values in metrics.items():
        if name in weights and len(values) == 1:
            known[name] = values[0], weights[name]
        else:
            for value in values:
                append(name, value)


def merge_metrics(trainer: Any, recordings: Sequence[Recording], parts: Parts) -> None:
    """Merge a batch's metrics from ``parts``, its microbatches and the other ranks, and give them to the trainer."""
    for name in recordings[0].notes["metrics"] if recordings else ():
        parts[name] = [recording.notes["metrics"][name] for recording in recordings]
    by_rank: list[Any] = [parts]
    if uses_stock_loss(trainer) and trainer.accelerator.num_processes > 1:
        by_rank *= trainer.accelerator.num_processes
        dist.all_gather_object(by_rank, parts)
    for name in parts:
        found, logged = [pair for rank in by_rank for pair in rank.get(name, ())], trainer._metrics["train"][name]
        total = sum(value * weight for value, weight in found if weight)
        if name == "num_tokens":
            trainer._total_train_tokens += total
            logged[:] = [trainer._total_train_tokens]
        elif name in _EXTREMES:
            values = [value for value, _ in found]
            if name in _EXTREME_CLIP_RATIOS:  # completions without tokens have NaN, which TRL leaves out
                values = [value for value in values if not math.isnan(value)]
            logged.append(_EXTREMES[name](values, default=math.nan))
        else:
            logged.append(total / (sum(weight for _, weight in found) or 1))


def _weights(trainer: Any, inputs: Mapping[str, Any]) -> dict[str, int]:
    """Return the count that each known metric is a mean over.

    The counts are hard-coded, since a check cannot infer the weighting of a metric that is zero, as many are at first.
    """
    weights = {"num_tokens": 1}
    if is_a(trainer, "SFTTrainer") and (labels := num_labels(inputs, shifts=True)) is not None:
        weights |= dict.fromkeys(("entropy", "mean_token_accuracy"), labels)
    elif is_a(trainer, "RewardTrainer"):
        weights |= dict.fromkeys(("mean_reward", "accuracy", "margin", *_EXTREME_REWARDS), len(inputs["input_ids"]))
    elif is_a(trainer, "GRPOTrainer", "RLOOTrainer") and "completion_mask" in inputs:
        tokens = int((inputs["completion_mask"] * inputs.get("tool_mask", 1)).sum())
        completions = len(inputs["completion_mask"])
        clips_tokens = is_a(trainer, "GRPOTrainer") and trainer.importance_sampling_level == "token"
        weights |= dict.fromkeys(_CLIP_RATIOS, tokens if clips_tokens else completions)
        weights |= dict.fromkeys(_EXTREME_CLIP_RATIOS, completions)
        weights |= dict.fromkeys(("entropy", "kl"), tokens)
    elif is_a(trainer, "DPOTrainer") and "completion_mask" in inputs:
        chosen, rejected = (int(mask.sum()) for mask in inputs["completion_mask"][:, 1:].chunk(2))
        rewards = (f"rewards/{name}" for name in ("chosen", "rejected", "accuracies", "margins"))
        weights |= dict.fromkeys((*rewards, "logps/chosen", "logps/rejected"), len(inputs["input_ids"]))
        weights |= {"logits/chosen": chosen, "logits/rejected": rejected}
        weights |= {"entropy": chosen + rejected, "mean_token_accuracy": chosen}
    return weights
