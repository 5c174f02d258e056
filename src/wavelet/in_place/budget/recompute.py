"""Recomputing some blocks of a model in the backward, with torch's activation checkpointing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import nn
from torch.utils.checkpoint import checkpoint

from wavelet.in_place.model import replaced_attributes
from wavelet.waves.model_state import BufferSlots

_LISTS = (nn.Sequential, nn.ModuleList)


def recomputable(model: nn.Module) -> list[nn.Module]:
    """Return the repeated blocks, such as transformer layers or residual blocks, and a convolutional stem.

    They are in the order of their definition, since the activations of early blocks are held longest.
    """
    return list(dict.fromkeys(_blocks(model, stems=True)))


def _blocks(model: nn.Module, *, stems: bool) -> Iterator[nn.Module]:
    for child in model.children():
        parts, has_blocks = list(child.children()), next(_blocks(child, stems=False), None) is not None
        is_stage = has_blocks and (isinstance(child, _LISTS) or all(isinstance(each, _LISTS) for each in parts))
        is_repeated = isinstance(model, _LISTS) and (not is_stage or _is_transformers_layer(child))
        is_stem = stems and not has_blocks and any(isinstance(each, nn.Conv2d) for each in child.modules())
        if parts and (is_repeated or is_stem) and not isinstance(child, (nn.ModuleList, nn.ModuleDict)):
            yield child
        elif has_blocks:
            yield from _blocks(child, stems=stems)


@contextmanager
def recomputing(blocks: Sequence[nn.Module]) -> Iterator[None]:
    """Surround a forward in which these blocks keep only their inputs."""
    with ExitStack() as stack:
        for block in blocks:
            run = partial(_checkpointed, block)
            if not (_is_transformers_layer(block) and block.training):
                stack.enter_context(replaced_attributes(block, forward=partial(run, block.forward)))
            elif not block.gradient_checkpointing:  # its own switch also keeps the key-value cache out of it
                stack.enter_context(
                    replaced_attributes(block, gradient_checkpointing=True, _gradient_checkpointing_func=run)
                )
        yield


def _is_transformers_layer(module: nn.Module) -> bool:
    return any(kind.__name__ == "GradientCheckpointingLayer" for kind in type(module).__mro__)


def _checkpointed(block: nn.Module, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    slots = BufferSlots(block)
    before = slots.clone()

    @contextmanager
    def on_copies() -> Iterator[None]:
        """The second forward must find the buffers that the first found, and not update BatchNorm's again."""
        own = slots.values()
        for index, value in enumerate(before):
            slots.put(index, value)
        try:
            yield
        finally:
            for index, value in enumerate(own):
                slots.put(index, value)

    return checkpoint(
        partial(forward, **kwargs), *args, use_reentrant=False, context_fn=lambda: (nullcontext(), on_copies())
    )
