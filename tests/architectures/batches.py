"""Padded batches of random texts, images and sounds for each task."""

import inspect
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedConfig

Batch = dict[str, Any]

SAMPLES = 8
"""Enough for four microbatches of two."""
WORDS = range(110, 250)
"""The ids of ordinary tokens. BERT's special tokens, which end at 103, lie below."""
IMAGES = "images", "patches", "tiles", "sized images"
SOUNDS = "waveforms", "spectrograms", "fixed spectrograms"


def setting(config: Any, *names: str, default: Any = None) -> Any:
    """Return the first of some settings that a configuration or one of its parts has, or the first of its list."""
    parts = [config, *(item for item in vars(config).values() if isinstance(item, PreTrainedConfig))]
    found = [vars(part).get(name) for name in names for part in parts]
    value = next((item for item in found if item is not None), default)
    return value[0] if isinstance(value, (list, tuple)) else value


def padded_mask(width: int, rows: int = SAMPLES) -> Tensor:
    lengths = torch.linspace(max(4, width // 4), width, rows).round()[torch.randperm(rows)]
    return torch.arange(width) < lengths[:, None]


def texts(config: Any, width: int, rows: int = SAMPLES) -> Batch:
    """Return texts of different lengths, padded on the right."""
    mask = padded_mask(width, rows)
    ids = torch.randint(WORDS.start, WORDS.stop, mask.shape)
    if (end := setting(config, "eos_token_id")) is not None:
        ids[torch.arange(rows), mask.sum(1) - 1] = end
    return {"input_ids": ids.where(mask, setting(config, "pad_token_id", default=0)), "attention_mask": mask.long()}


def causal_batch(config: Any, kind: str, width: int, start: list[int]) -> Batch:
    """Return a batch for a causal model, whose texts begin with the unlabelled tokens ``start``."""
    batch = texts(config, width)
    batch["labels"] = batch["input_ids"].where(batch["attention_mask"].bool(), -100)
    if kind == "completions":  # of prompts that begin alike
        batch["input_ids"][:, :4] = batch["input_ids"][0, :4].clone()
        batch["labels"][torch.arange(width) < 1 + batch["attention_mask"].sum(1, keepdim=True) // 2] = -100
    if kind == "left":  # Otherwise the last position of the padding predicts the first token.
        batch["labels"][:, 0] = -100
    for name, head in {"input_ids": start, "attention_mask": [1] * len(start), "labels": [-100] * len(start)}.items():
        batch[name] = torch.cat([torch.tensor(head, dtype=torch.long).expand(SAMPLES, -1), batch[name]], 1)
    if kind.startswith("left"):
        shifts = (batch["attention_mask"] == 0).sum(1).tolist()
        batch = {name: torch.stack(list(map(Tensor.roll, rows, shifts, strict=True))) for name, rows in batch.items()}
    return batch


def images(config: Any, style: str) -> Batch:
    """Return one image for each sample, in one of the forms that processors produce."""
    vision = getattr(config, "vision_config", None) or config
    side, patch = setting(vision, "image_size", default=64), setting(vision, "patch_size", default=16)
    if style == "patches":
        features = 3 * setting(vision, "temporal_patch_size", default=1) * patch**2
        grid = torch.tensor([[1, 4, 4]] * SAMPLES)
        return {"pixel_values": torch.randn(16 * SAMPLES, features), "image_grid_thw": grid}
    side = min(side, 64) if "stage" in str(vars(vision)) or "depths" in vars(vision) else side
    tiles = (1,) if style == "tiles" else ()
    sizes = {"image_sizes": torch.full((SAMPLES, 2), side)} if style == "sized images" else {}
    return {"pixel_values": torch.randn(SAMPLES, *tiles, 3, side, side), **sizes}


def sounds(config: Any, style: str, width: int) -> Batch:
    """Return padded waveforms or spectrograms."""
    bins = setting(config, "feature_projection_input_dim", "num_mel_bins", "input_feat_per_channel", default=80)
    if style == "fixed spectrograms":
        return {"input_features": torch.randn(SAMPLES, bins, 2 * setting(config, "max_source_positions", default=64))}
    mask = padded_mask(max(width, 20) * (480 if style == "waveforms" else 12))
    if style == "waveforms":
        return {"input_values": torch.randn(mask.shape) * mask, "attention_mask": mask.long()}
    return {"input_features": torch.randn(*mask.shape, bins) * mask[..., None], "attention_mask": mask.long()}


def image_tokens(model: Any, pictures: Batch) -> list[int]:
    """Return the tokens that stand for one image in a text."""
    token = setting(model.config, "image_token_id", "image_token_index")
    if token is None or not pictures:
        return []
    with torch.no_grad():
        features = model.base_model.get_image_features(**pictures, return_dict=True).pooler_output
    count = sum(tensor.shape[:-1].numel() for tensor in features) // SAMPLES
    return [WORDS.start, setting(model.config, "vision_start_token_id", default=WORDS.start), *[token] * count]


def make_batch(model: Any, task: str, style: str, kind: str, width: int) -> Batch:
    config, classes = model.config, torch.arange(SAMPLES) % 2
    if is_causal(model, task):
        pictures = {} if style == "text" else images(config, style)
        batch = causal_batch(config, kind, width, image_tokens(model, pictures))
        if pictures and (token := setting(config, "image_token_id", "image_token_index")) is not None:
            types = {"mm_token_type_ids", "token_type_ids"} & {*inspect.signature(model.forward).parameters}
            batch |= {name: (batch["input_ids"] == token).long() for name in types}
        return batch | pictures
    if task == "multiple-choice":
        choices = texts(config, width, 3 * SAMPLES)
        return {name: tensor.view(SAMPLES, 3, width) for name, tensor in choices.items()} | {"labels": classes}
    if task == "image-classification":
        return images(config, style) | {"labels": classes}
    batch = sounds(config, style, width) if style in SOUNDS else texts(config, width)
    batch |= images(config, style) if style in IMAGES else {}
    if task == "two-tower":
        return batch | {"return_loss": True}
    if task in ("classification", "audio-classification"):
        return batch | {"labels": classes}
    if task == "question-answering":
        return batch | {"start_positions": classes, "end_positions": batch["attention_mask"].sum(1) - 2}
    if task == "token-classification":
        return batch | {"labels": (batch["input_ids"] % 2).where(batch["attention_mask"].bool(), -100)}
    if task == "masked-lm":
        chosen = (torch.rand(SAMPLES, width) < 0.2).index_fill(1, torch.tensor(1), True)
        return batch | {"labels": batch["input_ids"].where(chosen & batch["attention_mask"].bool(), -100)}
    mask = padded_mask(5 if task == "ctc" else max(8, width - 7))
    words = range(5, 25) if task == "ctc" else WORDS
    return batch | {"labels": torch.randint(words.start, words.stop, mask.shape).where(mask, -100)}


def styles(task: str) -> tuple[str, ...]:
    """Return the kinds of input to try."""
    if task in ("speech-seq2seq", "ctc", "audio-classification"):
        return SOUNDS
    return {"image-text": IMAGES, "two-tower": IMAGES[:1], "image-classification": IMAGES[:1]}.get(task, ("text",))


def is_causal(model: Any, task: str) -> bool:
    return task == "causal-lm" or (task in ("image-text", "seq2seq") and not model.config.is_encoder_decoder)


def make_batches(model: Any, task: str, style: str) -> dict[str, Batch]:
    torch.manual_seed(1)
    widths = {"right": 24, "wider": 29, "square": SAMPLES}
    if is_causal(model, task):
        widths = {"right": 24, "completions": 29, "left": 21, "left with all labels": 19}
    return {kind: make_batch(model, task, style, kind, width) for kind, width in widths.items()}
