"""What TRL's trainers need: pairs that stay together, and metrics that equal the whole batch's. TRL is not imported."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor

from wavelet.in_place.model import replaced_attributes
from wavelet.integrations.recording import Recording
from wavelet.integrations.tools import num_labels

_EXTREMES = {"min_reward": min, "max_reward": max}
_CHECKPOINTING_SWITCHES = [
    f"{kind}_checkpointing_{verb}" for kind in ("activation", "gradient") for verb in ("enable", "disable")
]


def is_a(trainer: Any, *names: str) -> bool:
    """Whether the trainer derives from one of these classes of TRL."""
    return any(each.__module__.startswith("trl.") and each.__name__ in names for each in type(trainer).__mro__)


def has_pairs(trainer: Any) -> bool:
    """Whether batches hold all chosen answers, followed by all rejected ones."""
    return is_a(trainer, "DPOTrainer", "RewardTrainer")


def switches_adapters(trainer: Any) -> bool:
    """Whether the loss turns the adapters off for its reference, which freezes them for that time."""
    return (
        is_a(trainer, "DPOTrainer", "KTOTrainer")
        and trainer.ref_model is None
        and not trainer.args.precompute_ref_log_probs
    )


def split_pairs(batch: Mapping[str, Any]) -> tuple[int, Callable[[list[int]], Any]]:
    """Split by pairs. A batch with anything but one row per answer or per pair counts as one sample."""
    count = len(batch.get("input_ids", ())) // 2
    if not all(isinstance(each, Tensor) and each.shape[:1] in ((count,), (2 * count,)) for each in batch.values()):
        return 1, lambda _: batch

    def select(pairs: list[int]) -> dict[str, Tensor]:
        answers = [*pairs, *(count + each for each in pairs)]
        return {name: value[pairs if len(value) == count else answers] for name, value in batch.items()}

    return count, select


@contextmanager
def separate_metrics(trainer: Any) -> Iterator[dict[str, list[float]]]:
    """Collect the training metrics apart from the trainer's, and count tokens from zero."""
    metrics: dict[str, list[float]] = defaultdict(list)
    fresh = {"_metrics": {"train": metrics}, "_total_train_tokens": 0}
    with replaced_attributes(trainer, **(fresh if is_a(trainer, "_BaseTrainer", "BaseTrainer") else {})):
        yield metrics


@contextmanager
def recorded_metrics(trainer: Any, inputs: Mapping[str, Any], recording: Recording) -> Iterator[None]:
    """Record the metrics of a microbatch. Those that `merge_metrics` does not know are left to the engine."""
    weights = _weights(trainer, inputs)
    with separate_metrics(trainer) as metrics, ExitStack() as stack:
        if is_a(trainer, "DPOTrainer", "KTOTrainer"):
            # TRL turns checkpointing off and on around its reference only to avoid a warning. That leaves new objects
            # in the modules, which would fail the check.
            switches = dict.fromkeys(_CHECKPOINTING_SWITCHES, lambda *_, **__: None)
            stack.enter_context(replaced_attributes(trainer.model, **switches))
        yield
    append = recording.postponed("metric", lambda name, value: trainer._metrics["train"][name].append(value))
    known = recording.notes["metrics"] = {}
    for name, values in metrics.items():
        if name in weights and len(values) == 1:
            known[name] = values[0], weights[name]
        else:
            for value in values:
                append(name, value)


def merge_metrics(trainer: Any, recordings: Sequence[Recording]) -> None:
    """Give the trainer the known metrics of a batch that was split."""
    for name in recordings[0].notes["metrics"] if recordings else ():
        parts, logged = [each.notes["metrics"][name] for each in recordings], trainer._metrics["train"][name]
        total = sum(value * weight for value, weight in parts if weight)
        if name == "num_tokens":
            trainer._total_train_tokens += total
            logged[:] = [trainer._total_train_tokens]
        elif name in _EXTREMES:
            logged.append(_EXTREMES[name](value for value, _ in parts))
        else:
            logged.append(total / (sum(weight for _, weight in parts) or 1))


def _weights(trainer: Any, inputs: Mapping[str, Any]) -> dict[str, int]:
    """Return what each known metric is a mean over. The check cannot find out, since many of them start at zero."""
    weights = {"num_tokens": 1}
    if is_a(trainer, "SFTTrainer") and (labels := num_labels(inputs, shifts=True)) is not None:
        weights |= dict.fromkeys(("entropy", "mean_token_accuracy"), labels)
    elif is_a(trainer, "RewardTrainer"):
        weights |= dict.fromkeys(("mean_reward", "accuracy", "margin", *_EXTREMES), len(inputs["input_ids"]))
    elif is_a(trainer, "DPOTrainer") and "completion_mask" in inputs:
        chosen, rejected = (int(each.sum()) for each in inputs["completion_mask"][:, 1:].chunk(2))
        rewards = (f"rewards/{each}" for each in ("chosen", "rejected", "accuracies", "margins"))
        weights |= dict.fromkeys((*rewards, "logps/chosen", "logps/rejected"), len(inputs["input_ids"]))
        weights |= {"logits/chosen": chosen, "logits/rejected": rejected}
        weights |= {"entropy": chosen + rejected, "mean_token_accuracy": chosen}
    elif is_a(trainer, "GRPOTrainer"):
        weights |= dict.fromkeys(("entropy", "kl"), int((inputs["completion_mask"] * inputs.get("tool_mask", 1)).sum()))
    return weights
