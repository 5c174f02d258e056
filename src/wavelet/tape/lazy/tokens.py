"""Which tokens of a batch are computed, and how tensors are packed into their rows and unpacked again.

A tensor's *token dimensions* are those that run over the tokens, such as (0, 2) for attention's heads. Tokens are
numbered in row-major order over them. A dimension of size 1 is never among them, so that each tensor has one form.
"""

import math
from collections.abc import Iterable, Sequence
from functools import cached_property
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

Dims = tuple[int, ...]


class RealTokens:
    """The tokens that get a row. This is only a hint: a wrong one costs a replay, and never a value.

    For example, the mask ``[[1, 1], [1, 0], [1, 1]]`` has the positions 0, 1, 2, 4 and 5, and token 4 has row 3.

    Args:
        is_real: A boolean for each token, in any shape.
        device: That of the rows, if ``is_real`` is on the host in its place.
    """

    def __init__(self, is_real: Tensor, device: torch.device | None = None) -> None:
        device = device or is_real.device
        with torch.inference_mode(False):  # autograd saves these indexes, also after an inference region has ended
            self._on_host = None if device.type == "cpu" else RealTokens(is_real.cpu())
            if self._on_host is None:
                self.is_real = is_real.flatten().clone()
                self.positions = self.is_real.nonzero()[:, 0]
            else:
                self.is_real = _sent(self._on_host.is_real, device)
                self.positions = _sent(self._on_host.positions, device)
        self.size, self.count = len(self.is_real), len(self.positions)
        self.is_full = self.size == self.count
        self._broadcast_positions: dict[tuple[Dims, Dims], Tensor] = {}
        self._rows_among: WeakKeyDictionary[RealTokens, Tensor | None] = WeakKeyDictionary()

    @classmethod
    def all_of(cls, size: int, device: torch.device) -> RealTokens:
        """Return tokens without padding."""
        return cls(torch.ones(size, dtype=torch.bool, device="cpu"), device)

    @property
    def on_host(self) -> RealTokens:
        """The same tokens on the CPU, where a rule can examine them without waiting for a GPU."""
        return self._on_host or self

    def beside_rows(self, index: Tensor) -> Tensor:
        """Send an index from the host to the device of the rows, without a wait."""
        return _sent(index, self.positions.device)

    @cached_property
    def row_of(self) -> Tensor:
        """The row of each token, or -1 for the padding."""
        with torch.inference_mode(False):
            return (self.is_real.cumsum(0) - 1).masked_fill_(~self.is_real, -1)

    @cached_property
    def first_padding(self) -> int:
        """The position of the first token without a row. There must be one."""
        return int(self.on_host.row_of.argmin())

    def rows_among(self, others: RealTokens) -> Tensor | None:
        """Return the row that each of these tokens has among ``others``; None if one has none."""
        if others not in self._rows_among:
            with torch.inference_mode(False):
                rows = others.on_host.row_of[self.on_host.positions]
                self._rows_among[others] = self.beside_rows(rows) if bool((rows >= 0).all()) else None
        return self._rows_among[others]

    def pack(self, tensor: Tensor, dims: Dims, grid: Sequence[int], wanted: Tensor | None = None) -> Tensor:
        """Return a copy of the rows of the real tokens, or of the ``wanted`` ones among those.

        The token dimensions ``dims`` have the sizes ``grid``, or are broadcast to them.
        """
        leading = tensor if dims == tuple(range(len(dims))) else tensor.movedim(dims, tuple(range(len(dims))))
        sizes = tuple(leading.shape[: len(dims)])
        positions = self.positions if sizes == tuple(grid) else self._positions_in(sizes, tuple(grid))
        flat = leading.reshape(math.prod(sizes), *leading.shape[len(dims) :])
        return flat.index_select(0, positions if wanted is None else positions[wanted])

    def unpack(self, rows: Tensor, dims: Dims, grid: Sequence[int], wanted: Tensor | None = None) -> Tensor:
        """Return a new tensor with these rows in their places, and zeros elsewhere. Repeated rows are added."""
        positions = self.positions if wanted is None else self.positions[wanted]
        flat = rows.new_zeros(self.size, *rows.shape[1:])
        flat = flat.index_copy_(0, positions, rows) if wanted is None else flat.index_add_(0, positions, rows)
        return placed(flat, dims, grid)

    def _positions_in(self, sizes: Dims, grid: Dims) -> Tensor:
        if (sizes, grid) not in self._broadcast_positions:
            with torch.inference_mode(False):
                numbers = torch.arange(math.prod(sizes), device=self.positions.device).view(sizes)
                self._broadcast_positions[sizes, grid] = numbers.expand(grid).flatten()[self.positions]
        return self._broadcast_positions[sizes, grid]


def _sent(tensor: Tensor, device: torch.device) -> Tensor:
    """CUDA takes pageable memory before it returns, so only there may the source be freed without a wait."""
    return tensor.to(device, non_blocking=device.type == "cuda")


def placed(flat: Tensor, dims: Dims, grid: Sequence[int]) -> Tensor:
    """View a tensor that has a row for every token with its token dimensions in their places."""
    return flat.view(*grid, *flat.shape[1:]).movedim(tuple(range(len(dims))), dims)


def token_dims(shape: Sequence[int], dims: Iterable[int]) -> Dims:
    """Return those of some dimensions that can be token dimensions."""
    return tuple(dim for dim in dims if shape[dim] != 1)
