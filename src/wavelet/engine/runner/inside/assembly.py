"""Assembles the results of a module's microbatches into the result that one call on the whole batch would give.

A result is handled as the list of its leaves, and an output is known by its index in that list.

1. An output with a row for each sample has a `Placement`, which the check has learned. Each microbatch is written
   there.
2. An output that is one of the arguments becomes the caller's tensor again.
3. A key-value cache keeps its length and loses its entries.
4. Any other output must be the same for all microbatches. A loss or another statistic is not.

For example, a call has 8 texts that are padded to 20 tokens, and returns (8, 20, 16). The microbatch of rows [2, 5] is
trimmed to 12 tokens and returns (2, 12, 16). Its placement has the axis 1, so it is written to ``[[2, 5], :12]``.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import storage_id
from wavelet.batch.rows import CannotSplit, fields_of
from wavelet.engine.runner.caches import take_over
from wavelet.engine.runner.inside.calls import (
    NOTHING,
    ModuleCall,
    ModuleMicrobatch,
    ModuleResult,
    leaves_of,
    listed,
    rebuilt,
)
from wavelet.model.outputs import is_cache, is_same_output


class Placement(NamedTuple):
    """Where the microbatches lie in an output that has a row for each sample.

    Args:
        axis: The dimension of the output that is trimmed along with the padding, or 0 if there is none.
        side: The index in `ModuleCall.sides` of the padded inputs whose width that dimension has.
    """

    axis: int = 0
    side: int = 0

    def of(self, call: ModuleCall, microbatch: ModuleMicrobatch) -> tuple[Any, ...]:
        """Return the index of a microbatch in the whole output."""
        if not self.axis:
            return (microbatch.rows,)
        dims_between = [slice(None)] * (self.axis - 1)
        return microbatch.rows, *dims_between, call.columns(microbatch, self.side)

    def padding(self, call: ModuleCall, output: Tensor) -> Tensor:
        """Return where the whole of an output with a trimmed axis is padding, in a shape that broadcasts to it."""
        padding = call.sides[self.side].padding(call.fields).to(output.device)
        return padding.view([len(padding), *(-1 if axis == self.axis else 1 for axis in range(1, output.dim()))])


def learn_placements(call: ModuleCall, whole: ModuleResult, parts: Sequence[ModuleResult]) -> dict[int, Placement]:
    """Return the placement of each per-sample output, by its leaf index. Raise `CannotSplit` if an output has none."""
    leaves_of_parts = [leaves_of(part.result) for part in parts]
    if any(len(leaves) != len(leaves_of(whole.result)) for leaves in leaves_of_parts):
        raise CannotSplit("its result has another structure for fewer samples")
    placements = {}
    for index, output in whole.made().items():
        shapes = [getattr(leaves[index], "shape", None) for leaves in leaves_of_parts]
        has_fixed_shape = shapes == [output.shape] * len(parts)
        if has_fixed_shape:
            continue
        placement = _placement_of(call, output, parts, shapes)
        if placement is not None:
            placements[index] = placement
        else:
            raise CannotSplit("its result cannot be put together from microbatches")
    return placements


def _placement_of(
    call: ModuleCall, output: Tensor, parts: Sequence[ModuleResult], shapes: list[Any]
) -> Placement | None:
    """Return the first placement under which the ``parts`` of an output have these ``shapes``, if there is one."""
    like = torch.empty(output.shape, device="meta")
    has_rows = output.shape[:1] == (call.size,)
    if has_rows:
        trimmed = [Placement(axis, side) for axis in range(1, output.dim()) for side in range(len(call.sides))]
        for placement in (Placement(), *trimmed):
            if [like[placement.of(call, part.piece)].shape for part in parts] == shapes:
                return placement
    return None


class Assembly:
    """Puts the results of microbatches together. Its methods raise `CannotSplit` if they do not fit.

    Args:
        call: The module's call on the whole batch, with its arguments and their padding.
        placements: The result of `learn_placements` in the check.

    Attributes:
        leaves: The leaves of the whole call's result.
        made: Whether each tensor that the module has created requires a gradient, by its leaf index.
        aliased: The leaf indexes of the created tensors that share memory with another output or with an argument.
    """

    def __init__(self, call: ModuleCall, placements: Mapping[int, Placement]) -> None:
        self._call = call
        self._placements = placements
        self.leaves: list[Any] = []
        self.made: dict[int, bool] = {}
        self.aliased: list[int] = []
        self._has_started = False
        self._structure: Any = None  # the first microbatch's result without its tensors
        self._paths: list[str] = []  # the paths of that result's tensors
        self._returned_argument: int | None = None  # the position of a dict that the module fills and returns
        # Each cache's index among the arguments' leaves, and the copy that the module wrote to.
        self._caches: list[tuple[int, Any]] = []

    def add(self, run: ModuleResult) -> None:
        """Copy a microbatch's result into the whole result."""
        # Map the id of each of the microbatch's input tensors to the whole call's tensor.
        originals = {id(tensor): self._call.tensors[name] for name, tensor in run.given.items()}
        leaves = leaves_of(run.result)
        paths = list(fields_of(run.result))
        if not self._has_started:
            self._has_started = True
            self._note_structure(run, paths)
            self._drop_caches(run, leaves)
            self._allocate(run, leaves, originals)
        if paths != self._paths or len(leaves) != len(self.leaves):
            raise CannotSplit("its result has another structure for other samples")
        for index, (part, whole) in enumerate(zip(leaves, self.leaves, strict=True)):
            if index in self._placements and index in self.made:
                self._write(self._placements[index], run.piece, part, whole)
                self.made[index] |= part.requires_grad
                continue
            is_same_object = originals.get(id(part), part) is whole
            if not (is_same_object or is_cache(part) or is_same_output(part, whole, 0)):
                raise CannotSplit("it returns a value for the whole batch, such as a loss")

    def result(self, args: Any, kwargs: Any) -> Any:
        """Return the whole result, and leave in the caller's arguments what the module would have left there."""
        leaves = list(self.leaves)
        for index, written in self._caches:
            cache = leaves_of((args, kwargs))[index]
            take_over(cache, written)
            leaves = [cache if leaf is written else leaf for leaf in leaves]
        remaining = iter(leaves)
        result = rebuilt(self._structure, lambda _: next(remaining))
        if self._returned_argument is None:
            return result
        filled = listed((args, kwargs))[self._returned_argument]
        filled.clear()
        filled.update(result)
        return filled

    def _note_structure(self, run: ModuleResult, paths: list[str]) -> None:
        """Remember the containers of the first result, without keeping its tensors and their graph alive."""
        self._structure = rebuilt(run.result, lambda leaf: NOTHING if isinstance(leaf, Tensor) else leaf)
        self._paths = paths
        if type(run.result) is dict:
            positions = (position for position, argument in enumerate(listed(run.arguments)) if argument is run.result)
            self._returned_argument = next(positions, None)

    def _drop_caches(self, run: ModuleResult, leaves: list[Any]) -> None:
        """Drop the entries of the first microbatch's key-value caches, since they cover only its own samples."""
        for index, leaf in enumerate(leaves_of(self._call.arguments)):
            if is_cache(leaf):
                self._caches.append((index, _argument_leaves(run, self._call)[index]))
        returned = [leaf for leaf in leaves if is_cache(leaf)]
        given = [cache for _, cache in self._caches]
        for cache in returned + given:
            take_over(cache, cache)

    def _allocate(self, run: ModuleResult, leaves: list[Any], originals: Mapping[int, Tensor]) -> None:
        """Make the leaves of the whole result, given those of the first microbatch."""
        made = run.made()
        num_users = Counter(map(storage_id, (*run.given.values(), *made.values())))
        self.leaves = [originals.get(id(leaf), leaf) for leaf in leaves]
        for index, part in made.items():
            self.made[index] = part.requires_grad
            if num_users[storage_id(part)] > 1:  # the assembled output is no alias, so a write would act differently
                self.aliased.append(index)
            self.leaves[index] = self._new_output(part, self._placements.get(index))

    def _new_output(self, part: Tensor, placement: Placement | None) -> Tensor:
        """Return a tensor with room for all samples, or a copy of an output that has no rows."""
        if placement is None:
            return part.clone()
        shape = [self._call.size, *part.shape[1:]]
        if placement.axis:
            shape[placement.axis] = self._call.sides[placement.side].width(self._call.fields) or 0
        return part.new_empty(shape)

    def _write(self, placement: Placement, microbatch: ModuleMicrobatch, part: Any, whole: Tensor) -> None:
        """Copy a microbatch's output into the whole one."""
        axis = placement.axis
        index = placement.of(self._call, microbatch)
        shape = [len(microbatch.rows), *whole.shape[1:]]
        if axis:
            shape[axis] = microbatch.widths[placement.side]
        # The assignment below would silently broadcast or cast.
        if not isinstance(part, Tensor) or list(part.shape) != shape or part.dtype != whole.dtype:
            raise CannotSplit("its result has other shapes than in the check")
        is_trimmed = axis and shape[axis] < whole.size(axis)
        if is_trimmed and math.prod(shape):
            # Fill the trimmed positions with a real token. With zeros, a loss that reads them through ``x ** 2``
            # would have no gradient there, and go unnoticed.
            real_position = -1 if self._call.sides[placement.side].left else 0
            whole[microbatch.rows] = part.narrow(axis, real_position, 1)
        whole[index] = part


def _argument_leaves(run: ModuleResult, call: ModuleCall) -> list[Any]:
    """Return the leaves of a microbatch's arguments, at the indexes that they have in the call."""
    leaves = leaves_of(run.arguments)
    if len(leaves) != len(leaves_of(call.arguments)):  # a dict that the module has filled shifts those indexes
        raise CannotSplit("it changes its arguments")
    return leaves
