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
    """Return the repeated blocks, such as transformer layers or residual blocks, in the order of their definition.

    Early blocks come first because their activations are held longest.
    """
    found: list[nn.Module] = []
    for child in model.children():
        inside = recomputable(child)
        is_block = (
            isinstance(model, _LISTS)
            and not isinstance(child, nn.ModuleList)
            and next(child.children(), None) is not None
        )
        is_stage = bool(inside) and (
            isinstance(child, _LISTS) or all(isinstance(each, _LISTS) for each in child.children())
        )
        found += [child] if is_block and (not is_stage or _is_transformers_layer(child)) else inside
    return list(dict.fromkeys(found))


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
