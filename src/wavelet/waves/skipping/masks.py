"""Reading the padding from the mask that a module is called with, where the batch does not show it.

A loss may tokenize its texts, join prompts and completions, or put trained tokens before the embeddings. What it then
passes as ``attention_mask`` is only a hint, like a mask in the batch: each batch still verifies that nothing reads the
tokens that were skipped.

For example, ``model(input_ids=[[0, 7, 8, 0]], attention_mask=[[0, 1, 1, 0]])`` has two real tokens.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, NamedTuple

from torch import Tensor, nn

from wavelet.waves.skipping.layouts import MASK


class MaskedTokens(NamedTuple):
    """The ids or the embeddings that a module is called with, and the mask beside them."""

    tokens: Tensor
    mask: Tensor


def modules_with_masks(modules: Iterable[nn.Module]) -> list[nn.Module]:
    """Return those that take a mask and have an embedding table."""
    candidates = (module for module in modules if MASK in _argument_names(type(module)))  # type: ignore[arg-type]
    return [module for module in candidates if any(isinstance(part, nn.Embedding) for part in module.modules())]


def masked_tokens(module: nn.Module, args: Any, kwargs: dict[str, Any]) -> MaskedTokens | None:
    """Return those of a call; None unless its mask has an entry for each token."""
    names = _argument_names(type(module))  # type: ignore[arg-type]
    arguments = dict(zip(names, args, strict=False)) | kwargs
    mask = arguments.get(MASK)
    if type(mask) is not Tensor or mask.dim() != 2 or not mask.numel():
        return None
    for name in ("inputs_embeds", "input_ids", names[0]):  # ids under another name come first
        tokens = arguments.get(name)
        if type(tokens) is not Tensor or tokens is mask or tokens.is_nested:
            continue
        are_embeddings = name == "inputs_embeds"
        grid = tokens.shape[:-1] if are_embeddings else tokens.shape
        if grid == mask.shape and tokens.is_floating_point() == are_embeddings:
            return MaskedTokens(tokens, mask)
    return None


def real_tokens_of(mask: Tensor) -> Tensor | None:
    """Return the tokens from each row's first one to its last; None if a row has none, or the mask has other values.

    A zero between them is no padding. It hides a token from attention, whose own output the loss may well read.
    """
    shown = mask == 1
    if not ((shown | (mask == 0)).all() and shown.any(1).all()):
        return None
    return (shown.cumsum(1) > 0) & (shown.flip(1).cumsum(1).flip(1) > 0)


@lru_cache(maxsize=1024)  # more than any model has classes, and a bound for those that are made at run time
def _argument_names(kind: type[nn.Module]) -> list[str]:
    forward = inspect.getattr_static(kind, "forward")  # that of a scripted module raises unless it is bound
    return list(inspect.signature(forward).parameters)[1:] if inspect.isfunction(forward) else []
