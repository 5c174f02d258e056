"""Flattens nested state into named tensors and an outline of plain values, and rebuilds it from them."""

import io
from collections.abc import Iterator, Mapping
from types import NoneType
from typing import Any

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.tensors import sparse_parts


def flatten(value: Any, key: str, tensors: dict[str, Tensor]) -> list[Any]:
    """Return the outline of ``value``: its nested structure, with a name in the place of each tensor.

    The tensors are added to ``tensors`` without a copy, under names that begin with ``key``. For example, ``{"w":
    weight}`` with the key ``"model"`` gives ``["dict", [["w", ["tensor", "model/w"]]]]``.

    Raises:
        ValueError: A tensor has a layout that cannot be saved.
    """
    if isinstance(value, Tensor):
        return _flat_tensor(value.detach(), key, tensors)
    if isinstance(value, numpy.generic):
        return ["value", value.item()]
    if isinstance(value, Mapping):
        nodes = [flatten(item, f"{key}/{name}", tensors) for name, item in value.items()]
        if all(node[0] == "value" for node in nodes):
            return ["value", {name: node[1] for name, node in zip(value, nodes, strict=True)}]
        return ["dict", [[name, node] for name, node in zip(value, nodes, strict=True)]]
    if isinstance(value, (list, tuple)) and not isinstance(value, torch.Size):
        kind = "tuple" if isinstance(value, tuple) else "list"
        nodes = [flatten(item, f"{key}/{index}", tensors) for index, item in enumerate(value)]
        if all(node[0] == "value" for node in nodes):
            plain = [node[1] for node in nodes]
            return ["value", tuple(plain) if kind == "tuple" else plain]
        return [kind, nodes]
    return ["value", value]


def _flat_tensor(tensor: Tensor, key: str, tensors: dict[str, Tensor]) -> list[Any]:
    while key in tensors or f"{key}/indices" in tensors:  # The dict keys 1 and "1" would get the same name.
        key += "'"
    if tensor.layout is torch.sparse_coo:
        tensors[f"{key}/indices"], tensors[f"{key}/values"] = sparse_parts(tensor)
        return ["sparse", key, list(tensor.shape), tensor.is_coalesced()]
    if tensor.layout is not torch.strided:
        raise ValueError(f"{key} has the layout {tensor.layout}: only strided and sparse_coo tensors can be saved.")
    tensors[key] = tensor
    return ["tensor", key]


def keys_in(outline: list[Any]) -> Iterator[str]:
    """The names of the tensors that `rebuild` needs."""
    kind, *rest = outline
    if kind == "tensor":
        yield rest[0]
    elif kind == "sparse":
        yield f"{rest[0]}/indices"
        yield f"{rest[0]}/values"
    elif kind != "value":
        for node in rest[0]:
            yield from keys_in(node[1] if kind == "dict" else node)


def rebuild(outline: list[Any], tensors: Mapping[str, Tensor]) -> Any:
    """Return the value that `flatten` has turned into an outline and tensors. Any mapping becomes a dict."""
    kind, *rest = outline
    if kind == "tensor":
        return tensors[rest[0]]
    if kind == "sparse":
        key, shape, coalesced = rest
        indices, values = tensors[f"{key}/indices"], tensors[f"{key}/values"]
        return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True, is_coalesced=coalesced)
    if kind == "dict":
        return {name: rebuild(node, tensors) for name, node in rest[0]}
    if kind in ("list", "tuple"):
        items = [rebuild(node, tensors) for node in rest[0]]
        return tuple(items) if kind == "tuple" else items
    return rest[0]


def check(outline: Any, what: str) -> None:
    """Verify that an outline can be loaded with ``weights_only=True``. ``what`` names the outline in the error.

    Raises:
        ValueError: The outline holds something other than tensors and plain values.
    """
    if _is_plain(outline):  # A trial load would take longer than the rest of the save.
        return
    stream = io.BytesIO()
    try:
        torch.save(outline, stream)
        stream.seek(0)
        torch.load(stream, weights_only=True)
    except Exception as error:
        stream.seek(0)
        unsafe = _unsafe_globals(stream)
        found = f"objects of {' and '.join(unsafe)}" if unsafe else f"something that cannot be saved ({error})"
        raise ValueError(f"{what} holds {found}: give tensors and plain values only.") from error


def packed(outline: Any) -> Tensor:
    """Serialize a checked outline into a tensor of bytes, so that a checkpoint stores only tensors."""
    stream = io.BytesIO()
    torch.save(outline, stream)
    return torch.frombuffer(stream.getbuffer(), dtype=torch.uint8)


def _is_plain(value: Any) -> bool:
    kind = type(value)
    if kind is dict:
        return all(map(_is_plain, value)) and all(map(_is_plain, value.values()))
    if kind is list or kind is tuple:
        return all(map(_is_plain, value))
    return kind in (str, float, bool, NoneType) or (kind is int and value.bit_length() < 64)


def _unsafe_globals(stream: io.BytesIO) -> list[str]:
    try:
        return sorted(torch.serialization.get_unsafe_globals_in_checkpoint(stream))
    except Exception:  # The outline could not be serialized at all.
        return []


def unpacked(data: Tensor) -> Any:
    """Return the outline that `packed` has serialized."""
    return torch.load(io.BytesIO(data.numpy().tobytes()), weights_only=True)
