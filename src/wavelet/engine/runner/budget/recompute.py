"""Recomputing some blocks of a model in the backward, with torch's activation checkpointing.

The blocks are found by the model's structure. For example, in ``encoder.layer``, a ModuleList of twelve transformer
layers, each layer is a block. In a ResNet the lists of residual blocks are stages, and each residual block is one.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

from torch import nn
from torch.utils.checkpoint import checkpoint

from wavelet._utils._torch.interception import is_in_checkpoint, without_modes
from wavelet._utils.attributes import replaced_attributes
from wavelet.engine.runner.caches import caches_in, entries_of, map_caches, take_over, with_copies
from wavelet.model.snapshot import Snapshot

_LISTS = (nn.Sequential, nn.ModuleList)


def recomputable(model: nn.Module) -> list[nn.Module]:
    """Return the repeated blocks, such as transformer layers or residual blocks, and a convolutional stem.

    They are in the order of their definition, since the activations of early blocks are held longest.
    """
    return list(dict.fromkeys(_blocks(model, stems=True)))


def _blocks(parent: nn.Module, *, stems: bool) -> Iterator[nn.Module]:
    for child in parent.children():
        has_blocks = next(_blocks(child, stems=False), None) is not None
        # A single layer would save nothing, since it keeps its input anyway. A list is never called.
        may_be_block = any(True for _ in child.children()) and not isinstance(child, (nn.ModuleList, nn.ModuleDict))
        is_stage = has_blocks and _only_groups_blocks(child, parent) and not _is_transformers_layer(child)
        is_repeated = isinstance(parent, _LISTS) and not is_stage
        is_stem = stems and not has_blocks and any(isinstance(layer, nn.Conv2d) for layer in child.modules())
        if may_be_block and (is_repeated or is_stem):
            yield child
        elif has_blocks:
            yield from _blocks(child, stems=stems)


def _only_groups_blocks(child: nn.Module, parent: nn.Module) -> bool:
    """Whether a module is a list, consists of lists, or is the only one of its class, as a backbone is."""
    if isinstance(child, _LISTS) or all(isinstance(part, _LISTS) for part in child.children()):
        return True
    return sum(type(sibling) is type(child) for sibling in parent.children()) == 1


@contextmanager
def recomputing(blocks: Sequence[nn.Module], *, keeps_caches: bool = False) -> Iterator[None]:
    """Checkpoint these blocks during a forward. With ``keeps_caches``, their key-value cache entries are kept."""
    with ExitStack() as stack:
        for block in blocks:
            forward = wraps(block.forward)(partial(_checkpointed, block, block.forward, keeps_caches))
            stack.enter_context(replaced_attributes(block, forward=forward))
        yield


def _is_transformers_layer(module: nn.Module) -> bool:
    return any(kind.__name__ == "GradientCheckpointingLayer" for kind in type(module).__mro__)


def _checkpointed(block: nn.Module, forward: Any, keeps_caches: bool, /, *args: Any, **kwargs: Any) -> Any:
    """Run a block's forward under a checkpoint. Its recomputation sees the block and the caches as they are now."""
    is_checkpointed = getattr(block, "gradient_checkpointing", False) and block.training
    # The user's own checkpoint would call the block again in the backward, when this wrapper has been removed.
    if (is_checkpointed and _is_transformers_layer(block)) or is_in_checkpoint():
        return forward(*args, **kwargs)
    with without_modes():  # they would look at each tensor that the snapshot touches
        as_called = Snapshot(block.named_modules())
    caches = caches_in((args, kwargs))
    earlier_entries = entries_of(caches)
    args, kwargs = with_copies((args, kwargs))
    written: list[Any] = []
    has_run = False

    def run(*inputs: Any) -> Any:
        nonlocal has_run
        inputs, named = with_copies((inputs, kwargs))
        if has_run:
            with as_called.rewound(unfreezes=True):  # so BatchNorm's statistics are not updated again
                return forward(*inputs, **named)
        has_run = True
        written.extend(caches_in((inputs, named)))
        return forward(*inputs, **named)

    result = checkpoint(run, *args, use_reentrant=False)
    originals = dict(zip(map(id, written), caches, strict=True))
    for cache, copy in zip(caches, written, strict=True):
        take_over(cache, copy, kept=entries_of([copy]) if keeps_caches else earlier_entries)
    # ``run`` lives until the backward, and must not keep the entries alive.
    caches.clear()
    written.clear()
    return map_caches(result, lambda cache: originals.get(id(cache), cache)) if originals else result
