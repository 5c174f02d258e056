"""Measures whether the plain loop's own loss or gradient depends on the padding."""

from __future__ import annotations

import re

import torch
from torch import Tensor, nn

from .batches import WORDS, Batch
from .plain import difference, plain_loop

MORE_PADDING = 5
"""An odd number of tokens, so that it is no multiple of a block or a stride."""


def blames_padding(reason: str) -> bool:
    """Whether it says so of the result. An attribute may keep the padding although no result depends on it."""
    of_result = re.sub(r"the attribute '[^']*' depends on the padding", "", reason)
    return re.search(r"(depends on|reads)[^;]* padding", of_result) is not None


def with_other_content(batch: Batch) -> Batch:
    """Return the fields that differ if the padding holds a word, or noise in place of silence."""
    is_real = batch["attention_mask"].bool()
    if "input_ids" in batch:
        return {"input_ids": batch["input_ids"].where(is_real, WORDS.start)}
    name = "input_values" if "input_values" in batch else "input_features"
    sounds = batch[name].clone()
    sounds[~is_real] = torch.randn_like(sounds[~is_real])
    return {name: sounds}


def with_more_padding(batch: Batch) -> Batch:
    """Return the fields that differ if the texts are padded further."""
    ids = batch["input_ids"]
    fills = {"input_ids": int(ids[batch["attention_mask"] == 0][0]), "labels": -100}
    return {
        name: nn.functional.pad(value, (0, MORE_PADDING), value=fills.get(name, 0))
        for name, value in batch.items()
        if isinstance(value, Tensor) and value.shape == ids.shape
    }


def padding_effects(model: nn.Module, batch: Batch) -> dict[str, float]:
    """Return how far the result moves with the padding's "content" and "width", where the model accepts the change."""
    (wanted,) = plain_loop(model, [batch])
    effects = {}
    for name, change in {"content": with_other_content, "width": with_more_padding}.items():
        try:
            (found,) = plain_loop(model, [batch | change(batch)])
        except Exception:
            continue
        effects[name], _ = difference(found._replace(buffers=wanted.buffers), wanted)
    return effects
