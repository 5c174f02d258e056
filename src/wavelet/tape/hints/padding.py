"""Guesses where the padding is, from the arguments of the modules that are being called.

A mask counts first, under any name and in any container. Otherwise the ids show it. An inner module's arguments
override an outer one's of the same shape. All of this is a hint: a wrong guess costs a replay, and never a value.
"""

import dataclasses
import enum
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import chain, islice, repeat
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import HALVES
from wavelet._utils.signatures import signature_of
from wavelet.batch import cost
from wavelet.devices.products.row_counts import FINE
from wavelet.tape.forward import ModelState
from wavelet.tape.lazy.tokens import RealTokens

Grid = tuple[int, ...]
_MAX_DEPTH, _MAX_ITEMS = 3, 32
"""How deep into containers, and how far into each, the search for tensors goes. A batch is shallow."""
_OF_OTHER_TOKENS = "encoder_", "memory", "cross", "global", "head", "loss", "label", "special", "image", "pixel"
"""A mask with such a name is about other tokens than the module's own, or about something else than padding."""
_NO_TOKEN_IDS = "position", "type", "label", "segment", "target", "length"
_MIN_SAVED_WORK = 2
"""The work that a layer must save for each thread, in `cost.MIN_WORK`, to pay for the rules of its operators."""
_LOWEST_BIAS = -1e3
"""An additive mask hides the keys at which it is lower than this."""
_MIN_SHARE_OF_RUNS = 1 / 16
"""Blocks of text without padding may end in a few equal ids by chance. So little padding would save little, too."""
_IGNORED_LABEL = -100
_DTYPES = torch.bool, torch.uint8, torch.int8, torch.int32, torch.int64, torch.float32, torch.float64, *HALVES
"""Those of masks and ids. Some others lack the operators that examine them."""


class CallFrame:
    """The arguments of one running call of a module, which are examined only if a layer asks for the padding."""

    __slots__ = "_arguments", "_fetched", "_found", "_kind", "_model", "_seen", "parent"

    def __init__(self, parent: CallFrame | None, model: ModelState, module: nn.Module, args: Any, kwargs: Any) -> None:
        self.parent = parent
        self._model, self._arguments = model, (args, kwargs)
        self._kind: type = type(module)
        self._found: dict[Grid, RealTokens] | None = None
        self._seen: dict[int, tuple[Tensor, Any]] = {} if parent is None else parent._seen
        self._fetched: dict[int, tuple[Tensor, Tensor]] = {} if parent is None else parent._fetched

    def real_tokens(self, sizes: Grid) -> RealTokens | None:
        """Return the real tokens of a tensor that begins with (samples, positions), the reverse, or their product."""
        found = self.examined()._found
        assert found is not None
        if sizes not in found:
            if len(sizes) == 1:
                return next((tokens for tokens in reversed(found.values()) if tokens.size == sizes[0]), None)
            if (reverse := found.get(sizes[::-1])) is not None:
                found[sizes] = RealTokens(reverse.on_host.is_real.view(sizes[::-1]).t(), reverse.positions.device)
        return found.get(sizes)

    def examined(self) -> CallFrame:
        """Examine the arguments now, and let go of them."""
        if self._found is None:
            inherited = None if self.parent is None else self.parent.examined()._found
            self._found = {**(inherited or {}), **self._own_tokens()}
            self._arguments = (), {}
        return self

    def _own_tokens(self) -> dict[Grid, RealTokens]:
        args, kwargs = self._arguments
        names = _parameter_names(self._kind)
        given = [*zip(chain(names, repeat("")), args, strict=False), *kwargs.items()]
        tensors = [found for name, value in given for found in named_tensors(value, name)]
        self._fetch([tensor for name, tensor in tensors if _is_read_on_host(name, tensor)])
        ranked = [(_rank(name, self._readable(tensor)), name, tensor) for name, tensor in tensors]
        candidates = [(rank, name, tensor) for rank, name, tensor in ranked if rank is not None]
        labels = dict(tensors).get("labels")
        found: dict[Grid, RealTokens] = {}
        for _, name, tensor in sorted(candidates, key=lambda candidate: candidate[0]):
            grid = len(tensor), tensor.size(-1)
            is_inherited = self.parent is not None and grid in (self.parent._found or ())
            # A mask with more dimensions is mostly made from one that an outer module has had.
            if grid in found or (is_inherited and (tensor.dim() > 2 or _is_of_other_tokens(name))):
                continue
            if id(tensor) not in self._seen:
                self._seen[id(tensor)] = tensor, self._tokens_of(name, tensor, labels)
            if (tokens := self._seen[id(tensor)][1]) is not None:
                found[grid] = tokens
        return found

    def _fetch(self, tensors: list[Tensor]) -> None:
        """Copy tensors from a GPU to the host, with one wait for all."""
        missing = [tensor for tensor in tensors if id(tensor) not in self._fetched]
        for tensor in missing:
            self._fetched[id(tensor)] = tensor, tensor.detach().to("cpu", non_blocking=True)
        for device in {tensor.device for tensor in missing}:
            torch.cuda.current_stream(device).synchronize()

    def _readable(self, tensor: Tensor) -> Tensor:
        return self._fetched[id(tensor)][1] if id(tensor) in self._fetched else tensor

    def _tokens_of(self, name: str, tensor: Tensor, labels: Tensor | None) -> RealTokens | None:
        device, tensor = tensor.device, self._readable(tensor).detach()
        is_real = _from_mask(name, tensor)
        if is_real is None and tensor.dim() == 2 and tensor.dtype in (torch.long, torch.int) and "mask" not in name:
            is_real = _from_ids(tensor, self._model.padding_ids)
        if is_real is None or not is_real.any():
            return None
        if type(labels) is Tensor and labels.shape == is_real.shape and labels.dtype == torch.long:
            # With the padding on the left, its last position may have to predict the first token.
            predicts = torch.zeros_like(is_real)
            predicts[:, :-1] = is_real[:, 1:] & (self._readable(labels)[:, 1:] != _IGNORED_LABEL).to(is_real.device)
            is_real = is_real | predicts
        saved_work = 2 * int((~is_real).sum()) * self._model.mean_weight_size
        if device.type != "cpu":
            return RealTokens(is_real, device)
        if saved_work < _MIN_SAVED_WORK * cost.MIN_WORK * torch.get_num_threads():
            return RealTokens.all_of(is_real.numel(), device)
        return RealTokens(_rounded(is_real))


def named_tensors(value: Any, name: str = "", depth: int = _MAX_DEPTH) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors in a value, each with the innermost key under which it was found."""
    if isinstance(value, Tensor):
        yield name, value
    elif depth and isinstance(value, (tuple, list)):
        for item in value[:_MAX_ITEMS]:
            yield from named_tensors(item, name, depth - 1)
    elif depth and (isinstance(value, Mapping) or _is_dataclass_instance(value)):
        entries = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for key, item in islice(entries.items(), _MAX_ITEMS):
            yield from named_tensors(item, str(key), depth - 1)


def _is_dataclass_instance(value: Any) -> bool:
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


@lru_cache(maxsize=1024)  # more than any program has classes of modules, and yet a bound for those made at run time
def _parameter_names(kind: Any) -> tuple[str, ...]:
    try:
        parameters = list(signature_of(kind.forward).parameters.values())[1:]
    except TypeError, ValueError, AttributeError:  # as for a scripted module
        return ()
    return tuple(parameter.name for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD)


def _is_of_other_tokens(name: str) -> bool:
    return any(word in name for word in _OF_OTHER_TOKENS)


class _Evidence(enum.IntEnum):
    """The kinds of tensor that may show the padding, from the most trusted on."""

    PADDING_MASK = enum.auto()
    OTHER_MASK = enum.auto()
    IDS = enum.auto()
    MASK_OF_OTHER_TOKENS = enum.auto()
    MASK_OF_SCORES = enum.auto()


def _is_read_on_host(name: str, tensor: Tensor) -> bool:
    """Whether a GPU's tensor has an entry for each token that may be examined. A mask of scores is too large."""
    if type(tensor) is not Tensor or not tensor.is_cuda or tensor.layout is not torch.strided or tensor.is_nested:
        return False
    if tensor.dim() != 2:
        return False
    has_ids = not tensor.is_floating_point() and not any(word in name for word in _NO_TOKEN_IDS)
    return has_ids or "mask" in name or name == "labels"


def _rank(name: str, tensor: Tensor) -> _Evidence | None:
    """Return what a tensor seems to be, or None if it cannot show the padding."""
    if type(tensor) is not Tensor or tensor.layout is not torch.strided or tensor.is_nested or tensor.is_meta:
        return None
    if not 2 <= tensor.dim() <= 4 or not tensor.numel() or tensor.dtype not in _DTYPES:
        return None
    if "mask" in name:
        if _is_of_other_tokens(name):
            return _Evidence.MASK_OF_OTHER_TOKENS
        if tensor.dim() > 2:
            return _Evidence.MASK_OF_SCORES
        if name in ("attn_mask", "src_mask", "tgt_mask") and len(tensor) == tensor.size(1):  # torch's causal masks
            return None
        return _Evidence.PADDING_MASK if "attention" in name or "pad" in name else _Evidence.OTHER_MASK
    if tensor.dim() > 2 or tensor.is_floating_point() or any(word in name for word in _NO_TOKEN_IDS):
        return None
    return _Evidence.OTHER_MASK if int(tensor.max()) <= 1 else _Evidence.IDS


def _from_mask(name: str, mask: Tensor) -> Tensor | None:
    """Return which tokens a mask calls real, or None if it is no mask."""
    is_additive = mask.is_floating_point() and bool(mask.min() < _LOWEST_BIAS)
    if not is_additive and not bool(((mask == 0) | (mask == 1)).all()):
        return None
    is_real = mask > _LOWEST_BIAS if is_additive else mask != 0
    if is_real.dim() > 2:  # a key is real if any query reads it
        is_real = is_real.flatten(1, -2).any(1)
    if is_additive:
        return is_real
    # Some masks mark the padding. A batch has no empty text, and mostly has one without padding.
    has_empty_row, has_full_row = not is_real.any(1).all(), bool(is_real.all(1).any())
    marks_padding = not has_full_row and (has_empty_row or "pad" in name)
    return ~is_real if marks_padding else is_real


def _from_ids(ids: Tensor, padding_ids: frozenset[int]) -> Tensor:
    """Return the tokens that are not padding, which is the embedding's ``padding_idx`` or else a run of one id."""
    for padding_id in padding_ids:
        is_real = ids != padding_id
        if not is_real.all():
            is_real[:, 0] |= ~is_real[:, 0].any()  # some decoders start with that id
            return is_real
    in_final_run = (ids == ids[:, -1:]).flip(1).cumprod(1).flip(1).bool()
    is_real = torch.ones_like(in_final_run)
    is_real[:, 1:] = ~in_final_run[:, :-1]  # the first of the run may be the end of the text
    return is_real if (~is_real).sum() >= _MIN_SHARE_OF_RUNS * is_real.numel() else torch.ones_like(is_real)


def _rounded(is_real: Tensor) -> Tensor:
    """Count a few more tokens as real, if torch compiles code for each number of rows.

    They follow the end of a text, where they read no other padding under any usual mask.
    """
    dtype = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else torch.float32
    if not processor.current().compiles_each_shape(dtype):
        return is_real
    count = int(is_real.sum())
    follows_text = ~is_real & is_real.cummax(1).values
    added = follows_text.flatten().nonzero()[: FINE.rounded(count) - count, 0]
    return is_real.flatten().index_fill(0, added, True)
