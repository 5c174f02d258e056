"""One call of a module: its arguments as samples, and its result as the microbatches' results put together."""

from __future__ import annotations

import enum
import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from types import NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._torch.tensors import version_of
from wavelet.devices import map_tensors
from wavelet.in_place.budget.caches import entries_of, take_over, with_copies
from wavelet.memory.profile import Shapes
from wavelet.microbatches.microbatch import Mismatch, Unchecked
from wavelet.microbatches.outputs import is_cache, is_same_output
from wavelet.microbatches.padding import Side
from wavelet.microbatches.rows import fields_of

_CONSTANTS = (bool, int, float, str, NoneType, enum.Enum, slice, torch.dtype, torch.device, nn.Module)
_PLACE = torch.empty(0, device="cpu")


def rebuilt(value: Any, change: Callable[[Any], Any]) -> Any:
    """Return new containers with ``change`` applied to everything else in them."""
    if type(value) in (list, tuple):
        return type(value)(rebuilt(each, change) for each in value)
    if type(value) is dict:
        return {key: rebuilt(each, change) for key, each in value.items()}
    return map_tensors(
        value,
        lambda item: change(item) if item is value else rebuilt(item, change),
        opens=lambda item: item is value and not is_cache(item),
    )


def leaves_of(value: Any) -> list[Any]:
    """Return all that `rebuilt` would change, in its order."""
    found: list[Any] = []

    def keep(leaf: Any) -> Any:
        found.append(leaf)
        return leaf

    rebuilt(value, keep)
    return found


class Piece(NamedTuple):
    """A microbatch of a call: its rows, and its width on each padded side."""

    rows: list[int]
    widths: tuple[int, ...]


class Run(NamedTuple):
    """What a module has returned for a microbatch.

    Args:
        piece: the microbatch.
        given, arguments: its tensors by their names in the call, and the containers in which the module got them.
        result: as it was returned.
    """

    piece: Piece
    given: dict[str, Tensor]
    arguments: Any
    result: Any


@dataclass
class Call:
    """The arguments of a module.

    Args:
        module, forward: the module, and its own forward.
        arguments: the positional and the named ones, in containers that nothing else holds.
        tensors: those in them by their paths, each once.
        size: the number of samples.
        with_rows: the names of the tensors that have a row for each sample. The others are the same for all.
        sides: the padding that is trimmed.
        lengths: of each sample on each side, or its real tokens if only skipping knows them; with two dimensions.
    """

    module: nn.Module
    forward: Callable[..., Any]
    arguments: tuple[tuple[Any, ...], dict[str, Any]]
    tensors: dict[str, Tensor]
    size: int
    with_rows: Sequence[str]
    sides: Sequence[Side] = ()
    lengths: Tensor = _PLACE

    @classmethod
    def of(cls, module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> Call:
        """Take the first tensor's first dimension for the samples. Raises `Unchecked` if they cannot be told."""
        arguments = with_copies(rebuilt((args, kwargs), lambda each: each))
        by_id = {id(each): (name, each) for name, each in reversed(fields_of(arguments).items())}
        tensors = dict(reversed(by_id.values()))
        size = next((len(each) for each in tensors.values() if each.dim()), 0)
        for each in leaves_of(arguments):
            is_plain = type(each) in (Tensor, nn.Parameter) and each.layout == torch.strided and not each.is_nested
            if not (is_plain or isinstance(each, _CONSTANTS) or (is_cache(each) and not entries_of([each]))):
                raise Unchecked(f"it takes a {type(each).__name__}, which cannot be split")
        if size > 2 and any(len(each) == size for each in _lists_in([*args, *kwargs.values()])):
            raise Unchecked("it takes a list that may have an entry for each sample")
        with_rows = [name for name, each in tensors.items() if each.shape[:1] == (size,)]
        lengths = torch.ones(size, 1, dtype=torch.long, device="cpu")
        return cls(module, forward, arguments, tensors, size, with_rows, (), lengths)

    @property
    def fields(self) -> dict[str, Tensor]:
        """The tensors that have a row for each sample."""
        return {name: self.tensors[name].detach() for name in self.with_rows}

    def kind(self) -> str:
        """Return what a check of this call is valid for."""
        tensors = [(name, each.dim(), each.dtype, each.requires_grad) for name, each in self.tensors.items()]
        flags = [each for each in leaves_of(self.arguments) if isinstance(each, (bool, str, NoneType))]
        modes = torch.is_grad_enabled(), self.module.training
        return f"{zlib.crc32(repr((tensors, flags, modes, self.with_rows)).encode()):08x}"

    def trimming(self, sides: Sequence[Side]) -> Call:
        """Return the call with this padding trimmed from its microbatches."""
        if not sides:
            return self
        return replace(self, sides=sides, lengths=torch.stack([side.lengths(self.fields) for side in sides], 1))

    def subset(self, rows: list[int]) -> Call:
        """Return an untrimmed call of some samples, whose tensors are leaves of the graph."""
        given = replace(self, sides=()).select(Piece(rows, ()))
        given |= {name: leaf_like(each) for name, each in self.tensors.items() if name not in given}
        return replace(
            self, arguments=self._holding(given), tensors=given, size=len(rows), sides=(), lengths=self.lengths[rows]
        )

    def piece(self, rows: list[int]) -> Piece:
        """Return the microbatch of some samples."""
        return Piece(rows, tuple(self.lengths[rows].amax(0).tolist()) if self.sides else ())

    def columns(self, piece: Piece, side: int) -> slice:
        """Return what a microbatch keeps of a side."""
        return slice(-piece.widths[side], None) if self.sides[side].left else slice(piece.widths[side])

    def index(self, piece: Piece, name: str) -> tuple[Any, ...]:
        """Return where a microbatch lies in a tensor with rows."""
        return piece.rows, *(self.columns(piece, at) for at, side in enumerate(self.sides) if name in side.fills)

    def shapes(self, piece: Piece) -> Shapes:
        """Return those of a microbatch's tensors that have rows."""
        widths = {name: width for side, width in zip(self.sides, piece.widths, strict=True) for name in side.fills}
        shapes = {name: self.tensors[name].shape for name in self.with_rows}
        return tuple(
            (len(piece.rows), *((widths[name], *shape[2:]) if name in widths else shape[1:]))
            for name, shape in shapes.items()
        )

    def select(self, piece: Piece) -> dict[str, Tensor]:
        """Return copies of a microbatch's rows, as leaves of the graph."""
        return {
            name: each[self.index(piece, name)].requires_grad_(self.tensors[name].requires_grad)
            for name, each in self.fields.items()
        }

    def run(self, piece: Piece, given: Mapping[str, Tensor]) -> Run:
        """Call the module with ``given`` in the place of those tensors. Raises `Unchecked` if it changes them."""
        given = {**self.tensors, **given}
        arguments = with_copies(self._holding(given))
        before, versions = list(map(leaves_of, _each(arguments))), list(map(version_of, given.values()))
        result = self.forward(*arguments[0], **arguments[1])
        # A module may fill the dict that it was given and return it, as those of sentence-transformers do.
        is_changed = any(
            list(map(id, leaves_of(each))) != list(map(id, old)) and not (each is result and type(each) is dict)
            for each, old in zip(_each(arguments), before, strict=True)
        )
        if is_changed or versions != list(map(version_of, given.values())):
            raise Unchecked("it changes its arguments")
        return Run(piece, given, arguments, result)

    def _holding(self, given: Mapping[str, Tensor]) -> Any:
        by_id = {id(self.tensors[name]): each for name, each in given.items()}
        return rebuilt(self.arguments, lambda each: by_id.get(id(each), each))


def leaf_like(tensor: Tensor) -> Tensor:
    """Return the same values, with which a backward ends."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor


def _each(arguments: Any) -> list[Any]:
    return [*arguments[0], *arguments[1].values()]


def _lists_in(values: Any) -> Iterator[Sequence[Any]]:
    for each in values:
        if isinstance(each, (list, tuple)):
            yield each
        if isinstance(each, (list, tuple, Mapping)) and not is_cache(each):
            yield from _lists_in(each.values() if isinstance(each, Mapping) else each)


class Placement(NamedTuple):
    """Where the microbatches lie in an output with rows: ``axis`` has the width of ``side``, unless it is 0."""

    axis: int = 0
    side: int = 0

    def of(self, call: Call, piece: Piece) -> tuple[Any, ...]:
        """Return where a microbatch lies."""
        columns = (*[slice(None)] * (self.axis - 1), call.columns(piece, self.side)) if self.axis else ()
        return piece.rows, *columns


def learn_placements(call: Call, whole: Run, parts: Sequence[Run]) -> dict[int, Placement]:
    """Return the placement of each output with rows, by its index among the leaves. Raises `Mismatch` without one."""
    placements, leaves = {}, [leaves_of(each.result) for each in parts]
    if any(len(each) != len(leaves_of(whole.result)) for each in leaves):
        raise Mismatch("its result has another structure for fewer samples")
    for place, value in enumerate(leaves_of(whole.result)):
        shapes = [getattr(each[place], "shape", None) for each in leaves]
        is_argument = any(value is each for each in whole.given.values())
        if not isinstance(value, Tensor) or is_argument or shapes == [value.shape] * len(parts):
            continue
        options = [
            Placement(),
            *(Placement(axis, side) for axis in range(1, value.dim()) for side in range(len(call.sides))),
        ]
        like = torch.empty(value.shape, device="meta")
        for placement in options if value.shape[:1] == (call.size,) else ():
            if [like[placement.of(call, each.piece)].shape for each in parts] == shapes:
                placements[place] = placement
                break
        else:
            raise Mismatch("its result cannot be put together from microbatches")
    return placements


class Assembly:
    """Puts the results of microbatches together. Its methods raise `Mismatch` if they do not fit.

    Attributes:
        leaves: of the whole call's result.
        made: the places among them of the tensors that the module has made, and whether each has a gradient.
    """

    def __init__(self, call: Call, placements: Mapping[int, Placement]) -> None:
        self._call, self._placements = call, placements
        self.leaves: list[Any] = []
        self.made: dict[int, bool] = {}
        self._outline: Any = None
        self._paths: list[str] = []
        self._returned: int | None = None
        self._caches: list[tuple[int, Any]] = []

    def add(self, run: Run) -> None:
        """Take in a microbatch's result."""
        originals = {id(each): self._call.tensors[name] for name, each in run.given.items()}
        leaves, paths = leaves_of(run.result), list(fields_of(run.result))
        if self._outline is None:
            self._start(run, leaves, originals)
            self._paths = paths
        if paths != self._paths or len(leaves) != len(self.leaves):
            raise Mismatch("its result has another structure for other samples")
        for place, (found, whole) in enumerate(zip(leaves, self.leaves, strict=True)):
            if place in self._placements and place in self.made:
                self._write(self._placements[place], run.piece, found, whole)
                self.made[place] |= found.requires_grad
            elif not (originals.get(id(found), found) is whole or is_cache(found) or is_same_output(found, whole, 0)):
                raise Mismatch("it returns a value for the whole batch, such as a loss")

    def result(self, args: Any, kwargs: Any) -> Any:
        """Return the whole result, and leave in the caller's arguments what the module would have left there."""
        leaves = list(self.leaves)
        for at, written in self._caches:
            take_over(cache := leaves_of((args, kwargs))[at], written)
            leaves = [cache if each is written else each for each in leaves]
        remaining = iter(leaves)
        result = rebuilt(self._outline[0], lambda _: next(remaining))
        if self._returned is None:
            return result
        filled = _each((args, kwargs))[self._returned]
        filled.clear()
        filled.update(result)
        return filled

    def _start(self, run: Run, leaves: list[Any], originals: Mapping[int, Tensor]) -> None:
        self._outline = (rebuilt(run.result, lambda each: _PLACE if isinstance(each, Tensor) else each),)
        if type(run.result) is dict:
            self._returned = next((at for at, each in enumerate(_each(run.arguments)) if each is run.result), None)
        places = (at for at, each in enumerate(leaves_of(self._call.arguments)) if is_cache(each))
        self._caches = [(at, _leaves_given(run, self._call)[at]) for at in places]
        for cache in (*filter(is_cache, leaves), *(each for _, each in self._caches)):
            take_over(cache, cache)
        for place, found in enumerate(leaves):
            whole = originals.get(id(found), found)
            if isinstance(found, Tensor) and id(found) not in originals:
                self.made[place] = found.requires_grad
                if (placement := self._placements.get(place)) is None:
                    whole = found.clone()
                else:
                    shape = [self._call.size, *found.shape[1:]]
                    if placement.axis:
                        shape[placement.axis] = self._call.sides[placement.side].width(self._call.fields) or 0
                    whole = found.new_empty(shape)
            self.leaves.append(whole)

    def _write(self, placement: Placement, piece: Piece, found: Any, whole: Tensor) -> None:
        index = placement.of(self._call, piece)
        shape = [len(piece.rows), *whole.shape[1:]]
        if placement.axis:
            shape[placement.axis] = piece.widths[placement.side]
        if not isinstance(found, Tensor) or list(found.shape) != shape or found.dtype != whole.dtype:
            raise Mismatch("its result has other shapes than in the check")
        if placement.axis and shape[placement.axis] < whole.size(placement.axis) and math.prod(shape):
            # What was trimmed repeats a real token, as what is skipped does, since zeros would hide ``x ** 2``.
            whole[piece.rows] = found.narrow(placement.axis, -self._call.sides[placement.side].left, 1)
        whole[index] = found


def _leaves_given(run: Run, call: Call) -> list[Any]:
    found = leaves_of(run.arguments)
    if len(found) != len(leaves_of(call.arguments)):
        raise Mismatch("it changes its arguments")
    return found
