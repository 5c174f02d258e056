"""The two forms in which a lazy tensor holds what is known of its values."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.lazy.rows import LazyRows, RowPiece, SelectedRows, keep_values
from wavelet.tape.lazy.strides import Strides, remembered
from wavelet.tape.lazy.tokens import Dims, RealTokens, placed


class FinalZeros:
    """Says of the result of a softmax, and of what only scales or moves it, that no gradient passes through its zeros.

    So a product of such a zero with an unknown value is known. The gradient at that zero is then made up, and must
    be corrected before it is shown, although it goes nowhere.

    Attributes:
        corrections: One for each such product. It takes the cause of a replay.
    """

    def __init__(self) -> None:
        self.corrections: list[Callable[[Any], None]] = []


class Packed:
    """The rows of the real tokens. All else is unknown.

    Args:
        rows: Their first dimension runs over the real tokens, and the others are the tensor's remaining ones.
        tokens: Which tokens are real.
        dims: The token dimensions, in the order in which they number the tokens.
        shape: The tensor's shape.
        strides: Its strides in the plain loop.
    """

    __slots__ = "dims", "rows", "shape", "strides", "tokens"
    zeros = None

    def __init__(self, rows: LazyRows, tokens: RealTokens, dims: Dims, shape: Sequence[int], strides: Strides) -> None:
        self.rows, self.tokens, self.dims = rows, tokens, dims
        self.shape, self.strides = torch.Size(shape), strides

    @property
    def like(self) -> Tensor:
        """A tensor with the dtype and the device of the values, whose graph reaches all that theirs does."""
        return self.rows.like

    @property
    def grid(self) -> Dims:
        """The sizes of the token dimensions."""
        return tuple([self.shape[dim] for dim in self.dims])

    @property
    def is_known(self) -> bool:
        """Whether every entry is known, although it may not be computed yet."""
        return self.tokens.is_full

    @property
    def pieces(self) -> list[RowPiece]:
        """All that was computed of the values."""
        return self.rows.pieces

    def dim_in_rows(self, dim: int) -> int | None:
        """Return which dimension of the rows a dimension of the tensor is; None for a token dimension."""
        if not -len(self.shape) <= dim < len(self.shape):
            raise IndexError(dim)
        dim %= len(self.shape)
        return None if dim in self.dims else 1 + dim - sum(token_dim < dim for token_dim in self.dims)

    def with_rows(self, rows: LazyRows, strides: Strides, dims: Dims | None = None) -> Packed:
        """Return the same tokens with other rows, and with the token dimensions at ``dims`` if these have moved."""
        dims = self.dims if dims is None else dims
        return Packed(rows, self.tokens, dims, _shape_of(rows.like.shape, dims, self.shape, self.dims), strides)

    def rows_for(self, tokens: RealTokens, dims: Dims) -> LazyRows | SelectedRows | None:
        """Return the rows of some other real tokens; None if one of them is not known."""
        if dims != self.dims:
            return self.marked().rows_for(tokens, dims)
        if tokens is self.tokens:
            return self.rows
        numbers = tokens.rows_among(self.tokens)
        if numbers is None:
            return None
        return self.rows if len(numbers) == self.tokens.count else SelectedRows(self.rows, numbers)

    def marked(self) -> Marked:
        """Return the dense form, with zeros for the padding."""
        rows = self.rows.get()
        if self.is_known:
            return Marked(placed(rows, self.dims, self.grid), None, self.tokens, self.strides)
        is_padding = ~self.tokens.is_real.view(-1, *[1] * (rows.dim() - 1))
        values = self.tokens.unpack(rows, self.dims, self.grid)
        return Marked(values, placed(is_padding, self.dims, self.grid), self.tokens, self.strides)

    def spread(self, wanted: Tensor | None, gradient: Tensor) -> Tensor:
        """Return the gradient of the piece with the ``wanted`` rows in the tensor's shape."""
        return self.tokens.unpack(gradient, self.dims, self.grid, wanted)

    def gathered(self, wanted: Tensor | None, dense: Tensor) -> Tensor:
        """Return the entries that the piece with the ``wanted`` rows has of a tensor of this shape."""
        return self.tokens.pack(dense, self.dims, self.grid, wanted)

    def after_replay(self) -> Packed:
        """Return what is still needed once the tensor has its true value: the pieces that may get a gradient."""
        part = self.without_values()
        part.rows.pieces = [piece for piece in self.pieces if piece.values.requires_grad]
        part.rows.bypass, part.rows.refusal = self.rows.bypass, self.rows.refusal
        return part

    def without_values(self) -> Packed:
        """Return the geometry alone, as for a hook, which must not hold the tensor that it is on."""
        return Packed(LazyRows(self.like.new_empty(0)), self.tokens, self.dims, self.shape, self.strides)

    def write_into(self, dense: Tensor) -> None:
        """Give the replayed tensor the values that were handed out."""
        for wanted, values in self.pieces[-1:]:  # a later piece includes the earlier
            positions = self.tokens.positions if wanted is None else self.tokens.positions[wanted]
            index, step = [], self.tokens.size
            for size in self.grid:
                step //= size
                index.append(positions // step % size)
            keep_values(dense.detach().movedim(self.dims, tuple(range(len(self.dims)))), tuple(index), values)


class Marked:
    """Dense values, of which some are marked as unknown. Those hold finite stand-ins, and get no gradient.

    Args:
        values: A tensor of the right shape, with any strides.
        unknown: The marks, which have as many dimensions and are broadcast. None if all entries are known.
        tokens: The real tokens of the rows from which it was made, which a later layer tries first.
        strides: The strides in the plain loop.
        hidden: The entries that are so low that a softmax gives them no weight, even if they are unknown; or None.
        zeros: Present if no gradient passes through the entries that are zero.
        stays_lazy: Whether the tensor is lazy even if all of it is known, so that the next operator has a rule.
    """

    __slots__ = "hidden", "stays_lazy", "strides", "tokens", "unknown", "values", "zeros"

    def __init__(
        self,
        values: Tensor,
        unknown: Tensor | None,
        tokens: RealTokens,
        strides: Strides,
        *,
        hidden: Tensor | None = None,
        zeros: FinalZeros | None = None,
        stays_lazy: bool = False,
    ) -> None:
        self.values, self.tokens, self.strides = values, tokens, strides
        is_partial = unknown is not None and values.numel() > 0 and bool(unknown.any())
        self.unknown = with_dims(unknown, values.dim()) if unknown is not None and is_partial else None
        self.hidden = with_dims(hidden, values.dim()) if hidden is not None and is_partial else None
        self.zeros = zeros
        self.stays_lazy = stays_lazy or zeros is not None

    @property
    def like(self) -> Tensor:
        """As for `Packed`."""
        return self.values

    @property
    def shape(self) -> torch.Size:
        """The tensor's shape."""
        return self.values.shape

    @property
    def is_known(self) -> bool:
        """Whether every entry is known."""
        return self.unknown is None

    @property
    def pieces(self) -> list[RowPiece]:
        """As for `Packed`."""
        return [RowPiece(None, self.values)]

    def known_tokens(self, dims: Dims) -> Tensor:
        """Return for each token of these token dimensions whether all of its entries are known."""
        grid = [self.shape[dim] for dim in dims]
        if self.unknown is None:
            return torch.ones(grid, dtype=torch.bool, device=self.values.device).flatten()
        return ~any_by_token(self.unknown, dims, grid)

    def rows_for(self, tokens: RealTokens, dims: Dims) -> LazyRows | None:
        """Return the rows of some real tokens; None if one of them is not known."""
        if self.unknown is not None and not bool(self.known_tokens(dims)[tokens.positions].all()):
            return None
        return LazyRows(tokens.pack(self.values, dims, [self.shape[dim] for dim in dims]))

    def marked(self) -> Marked:
        """Return the dense form."""
        return self

    def spread(self, wanted: Tensor | None, gradient: Tensor) -> Tensor:
        """As for `Packed`."""
        return gradient

    def gathered(self, wanted: Tensor | None, dense: Tensor) -> Tensor:
        """As for `Packed`."""
        return dense if self.unknown is None else dense.masked_fill(self.unknown, 0)

    def after_replay(self) -> Marked:
        """As for `Packed`."""
        return self if self.values.requires_grad else self.without_values()

    def without_values(self) -> Marked:
        """As for `Packed`."""
        return Marked(self.values.new_empty(()).expand(self.shape), self.unknown, self.tokens, self.strides)

    def write_into(self, dense: Tensor) -> None:
        """As for `Packed`."""
        values = self.values.detach()
        keep_values(dense, (...,), values if self.unknown is None else dense.detach().where(self.unknown, values))


KnownPart = Packed | Marked


@remembered
def _shape_of(rows: torch.Size, dims: Dims, source: torch.Size, source_dims: Dims) -> torch.Size:
    """Return the shape of a tensor with such rows, whose token dimensions have the sizes of the source's."""
    shape = list(rows[1:])
    for dim, source_dim in sorted(zip(dims, source_dims, strict=True)):
        shape.insert(dim, source[source_dim])
    return torch.Size(shape)


def with_dims(tensor: Tensor, num_dims: int) -> Tensor:
    """Add leading dimensions of size 1, as broadcasting does."""
    return tensor if tensor.dim() == num_dims else tensor[(None,) * (num_dims - tensor.dim())]


def any_by_token(marks: Tensor, dims: Dims, grid: Sequence[int]) -> Tensor:
    """Return for each token whether one of its entries is marked. The marks may be broadcast to the ``grid``."""
    leading = marks.movedim(dims, tuple(range(len(dims))))
    return leading.reshape(*leading.shape[: len(dims)], -1).any(-1).expand(grid).flatten()


def packed_along(part: KnownPart, dims: Dims) -> Packed | None:
    """Return the known tokens of a part as rows, with these token dimensions; None if no token is known."""
    if type(part) is Packed and part.dims == dims:
        return part
    if not dims:
        return None
    dense = part.marked()
    is_known = dense.known_tokens(dims)
    may_keep_tokens = dense.tokens.size == len(is_known) and not dense.is_known
    keeps_tokens = may_keep_tokens and bool(is_known[dense.tokens.positions].all())
    tokens = dense.tokens if keeps_tokens else RealTokens(is_known)
    if not tokens.count:
        return None
    rows = tokens.pack(dense.values, dims, [dense.shape[dim] for dim in dims])
    return Packed(LazyRows(rows), tokens, dims, dense.shape, dense.strides)
