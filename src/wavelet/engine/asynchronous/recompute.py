"""Keeps activation checkpointing in a wave's backward from disturbing the caller's random numbers.

Both variants of ``torch.utils.checkpoint`` recompute inside ``torch.random.fork_rng``, which swaps the *global* random
state. In a wave's thread that call therefore first takes the recomputation lock (see `OrderedTurns`). The lock cannot
protect random numbers that the checkpoint does not replay, so drawing those is an error. The caller's thread holds the
lock already, and there it is only noted that the model recomputes.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import nn

from wavelet._utils._torch.autograd import StopRecomputationError
from wavelet._utils._torch.draws import GlobalGenerator
from wavelet._utils._torch.recomputation import guarding_recomputation
from wavelet.devices.device import RandomState
from wavelet.engine.asynchronous.ordering import OrderedTurns

_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)


def guard_recomputation(recompute_lock: Callable[[], AbstractContextManager[None]]) -> AbstractContextManager[None]:
    """Return a context for a wave's whole thread, in which each recomputation holds ``recompute_lock()``."""
    return guarding_recomputation(lambda plain, forks: _guarded(recompute_lock, plain, forks=forks))


def note_recomputation(turns: OrderedTurns) -> AbstractContextManager[None]:
    """Return a context for a backward in the caller's thread, which notes in ``turns`` if the backward recomputes."""

    def note(plain: Any, forks: bool) -> Any:
        turns.recomputes = True
        return plain

    return guarding_recomputation(note)


def offer_between_blocks(turns: OrderedTurns, model: nn.Module) -> None:
    """Let the caller lend the recomputation lock at the block boundaries of a model that recomputes.

    The lock is not lent under autocast, because leaving autocast in a recomputation would clear the casts that the
    caller's forward shares.
    """

    def offer(module: nn.Module, inputs: Any) -> None:
        if not torch.is_autocast_enabled(kind):
            turns.offer()

    kind = next(model.parameters()).device.type
    for block in blocks_of(model):
        block.register_forward_pre_hook(offer)


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the children of ``model``, with ``Sequential``, ``ModuleList`` and ``ModuleDict`` flattened.

    Each module appears once, in the order of definition. A model without children is its own only block.
    """
    children = list(model.children())
    if not children:
        return [model]
    blocks: dict[int, nn.Module] = {}
    for child in children:
        for block in blocks_of(child) if isinstance(child, _CONTAINERS) else [child]:
            blocks.setdefault(id(block), block)
    return list(blocks.values())


@contextmanager
def _guarded(recompute_lock: Callable[[], AbstractContextManager[None]], plain: Any, *, forks: bool) -> Iterator[None]:
    with recompute_lock():
        before = RandomState()
        try:
            with guarding_recomputation(None), plain:  # the lock is held, so nested checkpoints need no guard
                yield
        except StopRecomputationError:  # the checkpoint has all that it needs
            _refuse_draws(before, forks=forks)
            raise
        _refuse_draws(before, forks=forks)


def _refuse_draws(before: RandomState, *, forks: bool) -> None:
    advanced = before.advanced()
    if advanced - {GlobalGenerator.TORCH}:
        raise RuntimeError(
            "a checkpointed block of the model draws from Python's or NumPy's random numbers, which a checkpoint "
            "does not replay in backward: draw them from torch, or outside the checkpoint."
        )
    if GlobalGenerator.TORCH in advanced and not forks:
        raise RuntimeError(
            "a checkpoint with preserve_rng_state=False draws random numbers, which are not replayed in backward: "
            "leave preserve_rng_state at True."
        )
