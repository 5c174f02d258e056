"""Splits the arguments of one module call into microbatches, and runs the module on them.

1. The first dimension of the first tensor counts the samples. Every tensor of that length has a row for each sample,
   and all microbatches share the others.
2. An argument that may hold samples in another way, such as an unknown object or a list of that length, is refused.
3. A microbatch gets copies of its rows, in containers of its own. So the module must not change its arguments, since
   the caller would not see that.

For example, a module gets ``hidden`` of shape (8, 20, 16), a mask (8, 20) and position embeddings (1, 20, 16). Without
trimming, the microbatch of rows [2, 5] gets (2, 20, 16), (2, 20) and the same position embeddings. If padding is
trimmed and the longer of its texts has 12 tokens, the padded tensors are cut to that width, such as the mask to
(2, 12).
"""

import enum
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from types import NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import version_of
from wavelet.batch.padding import Side
from wavelet.batch.rows import CannotSplit, fields_of
from wavelet.batch.shapes import Shapes
from wavelet.devices import map_tensors
from wavelet.devices.batches import leaves_seen_by
from wavelet.engine.runner.caches import entries_of, with_copies
from wavelet.model.outputs import is_cache

_CONSTANTS = (bool, int, float, str, NoneType, enum.Enum, slice, torch.dtype, torch.device, nn.Module)
"""Arguments of these types hold no samples, so all microbatches can share them."""
_PAIR = 2
"""Lists up to this length are assumed not to hold samples. Pairs, such as rotary embeddings, are common arguments."""
NOTHING = torch.empty(0, device="cpu")


def rebuilt(value: Any, change: Callable[[Any], Any]) -> Any:
    """Rebuild nested containers with ``change`` applied to each leaf. A key-value cache counts as a leaf."""
    if type(value) in (list, tuple):
        return type(value)(rebuilt(item, change) for item in value)
    if type(value) is dict:
        return {key: rebuilt(item, change) for key, item in value.items()}
    # `map_tensors` handles the other container types. It opens only ``value``, or passes it on if it is a leaf.
    return map_tensors(
        value,
        lambda item: change(item) if item is value else rebuilt(item, change),
        opens=lambda item: item is value and not is_cache(item),
    )


def leaves_of(value: Any) -> list[Any]:
    """Return the leaves of nested containers, in the order in which `rebuilt` visits them."""
    return leaves_seen_by(rebuilt, value)


class ModuleMicrobatch(NamedTuple):
    """A microbatch of a module call: its sample indices, and its trimmed width for each of `ModuleCall.sides`."""

    rows: list[int]
    widths: tuple[int, ...]


class ModuleResult(NamedTuple):
    """What a module has returned for a microbatch.

    Args:
        given, arguments: The input tensors by their names in the call, and the ``(args, kwargs)`` that the module got.
    """

    piece: ModuleMicrobatch
    given: dict[str, Tensor]
    arguments: Any
    result: Any

    def made(self) -> dict[int, Tensor]:
        """Return the result's tensors by their leaf indexes, except those that the module got as arguments."""
        argument_ids = set(map(id, self.given.values()))
        leaves = enumerate(leaves_of(self.result))
        return {index: leaf for index, leaf in leaves if isinstance(leaf, Tensor) and id(leaf) not in argument_ids}


@dataclass
class ModuleCall:
    """One call of a module, with its arguments divided into samples.

    Args:
        module, forward: The module, and its original forward method.
        arguments: The ``(args, kwargs)`` of the call, in containers that nothing else refers to.
        tensors: The distinct tensors in the arguments, by their paths.
        size: The number of samples.
        with_rows: The names of the tensors that have a row for each sample. All microbatches share the other tensors.
        sides: The groups of padded tensors whose padding is trimmed.
        lengths: The length of each sample, of shape (samples, sides). Without sides, it is one column of ones.
    """

    module: nn.Module
    forward: Callable[..., Any]
    arguments: tuple[tuple[Any, ...], dict[str, Any]]
    tensors: dict[str, Tensor]
    size: int
    with_rows: Sequence[str]
    sides: Sequence[Side] = ()
    lengths: Tensor = NOTHING

    @classmethod
    def of(cls, module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> ModuleCall:
        """Describe a call whose first tensor has a row per sample. Raise `CannotSplit` for an unknown argument."""
        # The containers are copied, since the caller may change its own before the backward repeats the call.
        arguments = with_copies(rebuilt((args, kwargs), lambda leaf: leaf))
        tensors = _distinct_tensors(arguments)
        size = next((len(tensor) for tensor in tensors.values() if tensor.dim()), 0)
        for leaf in leaves_of(arguments):
            if not _is_understood(leaf):
                raise CannotSplit(f"it takes a {type(leaf).__name__}, which cannot be split")
        if size > _PAIR and any(len(items) == size for items in _lists_in(listed((args, kwargs)))):
            raise CannotSplit("it takes a list that may have an entry for each sample")
        with_rows = [name for name, tensor in tensors.items() if tensor.shape[:1] == (size,)]
        lengths = torch.ones(size, 1, dtype=torch.long, device="cpu")
        return cls(module, forward, arguments, tensors, size, with_rows, (), lengths)

    @property
    def fields(self) -> dict[str, Tensor]:
        """The tensors that have a row for each sample."""
        return {name: self.tensors[name].detach() for name in self.with_rows}

    def kind(self) -> str:
        """Return a checksum of what may steer the forward. One check covers all calls with the same checksum."""
        tensors = [(name, tensor.dim(), tensor.dtype, tensor.requires_grad) for name, tensor in self.tensors.items()]
        flags = [leaf for leaf in leaves_of(self.arguments) if isinstance(leaf, (bool, str, NoneType))]
        modes = torch.is_grad_enabled(), self.module.training
        description = repr((tensors, flags, modes, self.with_rows))
        return f"{zlib.crc32(description.encode()):08x}"

    def trimming(self, sides: Sequence[Side]) -> ModuleCall:
        """Return the call with the padding of ``sides`` trimmed from its microbatches."""
        if not sides:
            return self
        lengths = torch.stack([side.lengths(self.fields) for side in sides], 1)
        return replace(self, sides=sides, lengths=lengths)

    def subset(self, rows: list[int]) -> ModuleCall:
        """Return an untrimmed call of some samples, whose tensors are leaves of the graph."""
        untrimmed = replace(self, sides=())
        given = untrimmed.select(ModuleMicrobatch(rows, ()))
        given |= {name: leaf_like(tensor) for name, tensor in self.tensors.items() if name not in given}
        arguments = self._arguments_with(given)
        return replace(untrimmed, arguments=arguments, tensors=given, size=len(rows), lengths=self.lengths[rows])

    def piece(self, rows: list[int]) -> ModuleMicrobatch:
        """Return the microbatch of some samples. On each side it is as wide as its longest sample."""
        if not self.sides:
            return ModuleMicrobatch(rows, ())
        widths = self.lengths[rows].amax(0).tolist()
        return ModuleMicrobatch(rows, tuple(widths))

    def kept_share(self, microbatches: Sequence[ModuleMicrobatch]) -> float:
        """Return the share of the call's tokens, padding included, that are left in its microbatches."""
        num_tokens = self.size * sum(side.width(self.tensors) or 0 for side in self.sides)
        num_kept = sum(len(microbatch.rows) * sum(microbatch.widths) for microbatch in microbatches)
        return min(1.0, num_kept / num_tokens) if num_tokens else 1.0

    def columns(self, microbatch: ModuleMicrobatch, side: int) -> slice:
        """Return the columns that a microbatch keeps of the padded tensors in ``self.sides[side]``."""
        width = microbatch.widths[side]
        return slice(-width, None) if self.sides[side].left else slice(width)

    def index(self, microbatch: ModuleMicrobatch, name: str) -> tuple[Any, ...]:
        """Return the index that selects a microbatch from the per-sample tensor ``name``."""
        columns = [self.columns(microbatch, number) for number, side in enumerate(self.sides) if name in side.fills]
        return microbatch.rows, *columns

    def shapes(self, microbatch: ModuleMicrobatch) -> Shapes:
        """Return the shapes of a microbatch's tensors that have rows, without making those tensors."""
        widths = {name: width for side, width in zip(self.sides, microbatch.widths, strict=True) for name in side.fills}
        shapes = {}
        for name in self.with_rows:
            shape = [len(microbatch.rows), *self.tensors[name].shape[1:]]
            if name in widths:
                shape[1:2] = [widths[name]]
            shapes[name] = tuple(shape)
        return tuple(shapes.values())

    def select(self, microbatch: ModuleMicrobatch) -> dict[str, Tensor]:
        """Return copies of a microbatch's rows, as leaves of the graph."""
        return {
            name: field[self.index(microbatch, name)].requires_grad_(self.tensors[name].requires_grad)
            for name, field in self.fields.items()
        }

    def run(self, microbatch: ModuleMicrobatch, given: Mapping[str, Tensor]) -> ModuleResult:
        """Call the module with the ``given`` tensors substituted. Raise `CannotSplit` if it changes its arguments."""
        given = {**self.tensors, **given}
        arguments = with_copies(self._arguments_with(given))
        leaves_before = list(map(leaves_of, listed(arguments)))
        versions_before = list(map(version_of, given.values()))
        result = self.forward(*arguments[0], **arguments[1])
        has_changed_container = any(
            _is_changed(argument, leaves, result)
            for argument, leaves in zip(listed(arguments), leaves_before, strict=True)
        )
        if has_changed_container or versions_before != list(map(version_of, given.values())):
            raise CannotSplit("it changes its arguments")
        return ModuleResult(microbatch, given, arguments, result)

    def _arguments_with(self, given: Mapping[str, Tensor]) -> Any:
        """Return a copy of the arguments in which each ``given`` tensor replaces the tensor of that name everywhere."""
        replacements = {id(self.tensors[name]): tensor for name, tensor in given.items()}
        return rebuilt(self.arguments, lambda leaf: replacements.get(id(leaf), leaf))


def leaf_like(tensor: Tensor) -> Tensor:
    """Return a tensor's values as an autograd leaf with the same ``requires_grad``."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor


def listed(arguments: Any) -> list[Any]:
    """Return the positional arguments, followed by the named ones."""
    args, kwargs = arguments
    return [*args, *kwargs.values()]


def _distinct_tensors(arguments: Any) -> dict[str, Tensor]:
    """Return the tensors by their paths. One that occurs twice has its first path, and the position of its last."""
    by_id = {id(tensor): (name, tensor) for name, tensor in reversed(fields_of(arguments).items())}
    return dict(reversed(by_id.values()))


def _is_understood(leaf: Any) -> bool:
    """Whether an argument is an ordinary tensor, or is known to hold no samples."""
    if type(leaf) in (Tensor, nn.Parameter) and leaf.layout == torch.strided and not leaf.is_nested:
        return True
    if isinstance(leaf, _CONSTANTS):
        return True
    is_empty_cache = is_cache(leaf) and not entries_of([leaf])
    return is_empty_cache


def _is_changed(argument: Any, leaves_before: list[Any], result: Any) -> bool:
    """Whether the module has added, removed or replaced anything in an argument, which its caller would miss."""
    has_same_leaves = list(map(id, leaves_of(argument))) == list(map(id, leaves_before))
    # A module may fill the dict that it was given and return it, as those of sentence-transformers do.
    is_returned_dict = argument is result and type(argument) is dict
    return not has_same_leaves and not is_returned_dict


def _lists_in(values: Any) -> Iterator[Sequence[Any]]:
    """Yield the lists and tuples among some values, at any depth."""
    for value in values:
        if isinstance(value, (list, tuple)):
            yield value
        if isinstance(value, (list, tuple, Mapping)) and not is_cache(value):
            yield from _lists_in(value.values() if isinstance(value, Mapping) else value)
