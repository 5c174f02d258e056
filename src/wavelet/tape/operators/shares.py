"""Gives a hook the whole gradient of a lazy tensor whose pieces were used before the hook was added.

The pieces and the true tensor have separate graphs, so each gets only a *share* of that gradient.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from wavelet._utils._torch.autograd import current_backward, is_multi_grad_hook, is_reached, run_after
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.lazy.parts import KnownPart
from wavelet.tape.lazy.rows import RowPiece

_USED_APART = "a hook was added to a tensor whose real tokens and whose padding were used apart"


class _Shares:
    """The shares that have arrived in the running backward. It holds no node, so a node's hook may hold it."""

    def __init__(self) -> None:
        self._by_backward: dict[int, list[Tensor]] = {}
        self._last_taken: int | None = None

    def add(self, share: Tensor) -> None:
        if self._last_taken == current_backward():  # the nodes of several threads have no common order
            raise LazyTensorError(_USED_APART)
        self._by_backward.setdefault(current_backward(), []).append(share)

    def take(self) -> list[Tensor]:
        self._last_taken = current_backward()
        return self._by_backward.pop(current_backward(), [])

    def added_to(self, gradient: Tensor | None) -> Tensor | None:
        shares = self.take()
        if gradient is None and shares:  # a hook cannot replace None
            raise LazyTensorError(_USED_APART)
        return gradient if gradient is None else sum(shares, gradient)


def join_shares(value: Tensor, pieces: Sequence[RowPiece], geometry: KnownPart) -> None:
    """Move the pieces' shares to the true tensor ``value``, in each backward that reaches that."""
    node, shares = value.grad_fn, _Shares()

    def move_share(wanted: Tensor | None, gradient: Tensor | None) -> Tensor | None:
        if gradient is None or not is_reached(node):
            return None
        shares.add(geometry.spread(wanted, gradient))
        return torch.zeros_like(gradient)

    run_after(node, [values.grad_fn for _, values in pieces])
    value.register_hook(shares.added_to)
    for wanted, values in pieces:
        values.register_hook(partial(move_share, wanted))


def hook_pieces(handle: RemovableHandle, value: Tensor, pieces: Sequence[RowPiece], geometry: KnownPart) -> None:
    """Call a hook of the true tensor ``value`` also in a backward that reaches only the pieces."""
    hooks: Any = handle.hooks_dict_ref()
    node, shares = value.grad_fn, _Shares()

    def on_share(wanted: Tensor | None, earlier_nodes: list[Any], gradient: Tensor | None) -> Tensor | None:
        if gradient is None or handle.id not in hooks or is_reached(node):
            return None
        if is_multi_grad_hook(hooks[handle.id]):  # which waits for the nodes that this backward does not reach
            raise LazyTensorError("register_multi_grad_hook got a tensor whose real tokens were already used")
        shares.add(geometry.spread(wanted, gradient))
        if any(map(is_reached, earlier_nodes)):  # an earlier piece gets its share later
            return None
        return _last_share(hooks[handle.id], shares.take(), wanted, geometry)

    for place, (wanted, values) in enumerate(pieces):
        earlier_nodes = [piece.values.grad_fn for piece in pieces[:place]]
        values.register_hook(partial(on_share, wanted, earlier_nodes))


def _last_share(
    hook: Callable[[Tensor], Tensor | None], shares: list[Tensor], wanted: Tensor | None, geometry: KnownPart
) -> Tensor | None:
    """Call the hook. The other shares have gone on already, so the last must bear all that the hook changes."""
    whole = sum(shares[1:], shares[0])
    changed = hook(argument := whole.clone())
    changed = argument if changed is None else changed  # a hook may also write to its argument
    if _are_equal(changed, whole):
        return None
    rest = changed - sum(shares[:-1])
    share = geometry.gathered(wanted, rest)
    if not _are_equal(geometry.spread(wanted, share), rest):
        raise LazyTensorError("a hook that was added after its tensor was used gives the padding a gradient")
    return share


def _are_equal(first: Tensor, second: Tensor) -> bool:
    return torch.equal(first.nan_to_num(), second.nan_to_num())
