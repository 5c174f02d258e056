"""Recomputing some blocks of a model in the backward, with torch's activation checkpointing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from typing import Any

from torch import nn
from torch.utils.checkpoint import checkpoint

from wavelet.in_place.budget.caches import caches_in, entries_of, map_caches, take_over, with_copies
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
        is_stage |= has_blocks and sum(type(each) is type(child) for each in model.children()) == 1  # a backbone
        is_repeated = isinstance(model, _LISTS) and (not is_stage or _is_transformers_layer(child))
        is_stem = stems and not has_blocks and any(isinstance(each, nn.Conv2d) for each in child.modules())
        if parts and (is_repeated or is_stem) and not isinstance(child, (nn.ModuleList, nn.ModuleDict)):
            yield child
        elif has_blocks:
            yield from _blocks(child, stems=stems)


@contextmanager
def recomputing(blocks: Sequence[nn.Module], *, keeps_caches: bool = False) -> Iterator[None]:
    """Surround a forward in which these blocks keep only their inputs and, if asked for, what they add to caches."""
    with ExitStack() as stack:
        for block in blocks:
            run = wraps(block.forward)(partial(_checkpointed, block, block.forward, keeps_caches))
            stack.enter_context(replaced_attributes(block, forward=run))
        yield


class Modes:
    """Which parts of a module are in training mode and which are frozen, since a loss may switch them for one call."""

    def __init__(self, module: nn.Module) -> None:
        self._training = [(each, each.training) for each in module.modules()]
        self._frozen = [each for each in module.parameters() if not each.requires_grad]

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Surround a recomputation."""
        with ExitStack() as stack:
            for module, training in self._training:
                if module.training != training:
                    stack.enter_context(replaced_attributes(module, training=training))
            for each in (each for each in self._frozen if each.requires_grad):
                stack.callback(each.requires_grad_)
                each.requires_grad_(False)
            yield


def _is_transformers_layer(module: nn.Module) -> bool:
    return any(kind.__name__ == "GradientCheckpointingLayer" for kind in type(module).__mro__)


def _checkpointed(block: nn.Module, forward: Any, keeps_caches: bool, /, *args: Any, **kwargs: Any) -> Any:
    if getattr(block, "gradient_checkpointing", False) and block.training and _is_transformers_layer(block):
        return forward(*args, **kwargs)
    slots, modes, caches = BufferSlots(block), Modes(block), caches_in((args, kwargs))
    before, kept, written = slots.clone(), entries_of(caches), list[Any]()
    args, kwargs = with_copies((args, kwargs))

    def run(*inputs: Any) -> Any:
        inputs, named = with_copies((inputs, kwargs))
        written.extend(caches_in((inputs, named)) if caches else ())
        return forward(*inputs, **named)

    @contextmanager
    def on_copies() -> Iterator[None]:
        """The second forward must find the buffers that the first found, and not update BatchNorm's again."""
        own = slots.values()
        for index, value in enumerate(before):
            slots.put(index, value)
        try:
            with modes.restored():
                yield
        finally:
            for index, value in enumerate(own):
                slots.put(index, value)

    result = checkpoint(run, *args, use_reentrant=False, context_fn=lambda: (nullcontext(), on_copies()))
    originals = dict(zip(map(id, written), caches, strict=True))
    for cache, copied in zip(caches, written, strict=True):
        take_over(cache, copied, kept=entries_of([copied]) if keeps_caches else kept)
    caches.clear()
    written.clear()
    return map_caches(result, lambda cache: originals.get(id(cache), cache)) if originals else result
