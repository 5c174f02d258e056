"""Access to the gradient of a lazy tensor, as by a hook, ``retain_grad`` or ``autograd.grad``.

Such access replays the tape. But the *pieces* that were computed before may already be part of a loss, and their graph
is not the replayed tensor's. The tensor's gradient is then the sum of the gradients of all of these.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import version_of
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.lazy.parts import KnownPart, Packed
from wavelet.tape.lazy.rows import RowPiece
from wavelet.tape.lazy.substitute import replaced
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.edges import EdgeWithPieces, OutputNumber, Source
from wavelet.tape.operators.shares import hook_pieces, join_shares


def _pieces(tensor: LazyTensor, cause: Any) -> list[RowPiece]:
    """Settle a tensor, and return the pieces that get a share of its gradient."""
    value = tensor.plain(cause)
    if version_of(value) != tensor.settled_version:  # the pieces belong to the value before that write
        return []
    part = tensor.part
    while part.zeros is not None and part.zeros.corrections:
        part.zeros.corrections.pop()(cause)
    if type(part) is Packed and part.rows.refusal:
        raise LazyTensorError(part.rows.refusal)
    return _watched_pieces(part)


def _watched_pieces(part: KnownPart) -> list[RowPiece]:
    """Return the pieces that have a graph, in the order in which they were made."""
    pieces = [piece for piece in part.pieces if piece.values.requires_grad]
    if type(part) is Packed and (bypass := part.rows.bypass) is not None:
        bypass.is_watched.set()
        pieces.insert(0, bypass.piece)
    return pieces


def _sources(tensor: Any, cause: Any) -> list[Source]:
    """Return the true tensor or edge, and then the pieces."""
    pieces = tensor.output_nr.pieces if type(tensor) is EdgeWithPieces else []  # type: ignore[attr-defined]
    if isinstance(tensor, LazyTensor):
        pieces = [Source(piece.values, partial(tensor.part.spread, piece.wanted)) for piece in _pieces(tensor, cause)]
    return [Source(_plain(tensor, cause), _unchanged), *pieces]


def _unchanged(gradient: Tensor) -> Tensor:
    return gradient


def _plain(value: Any, cause: Any) -> Any:
    if type(value) in (tuple, list):
        value = type(value)(item.alone() if type(item) is EdgeWithPieces else item for item in value)
    elif type(value) is EdgeWithPieces:
        value = value.alone()
    return replaced(value, lambda tensor: tensor.plain(cause))


def _grad(func: Any, outputs: Any, inputs: Sequence[Any], **options: Any) -> tuple[Tensor | None, ...]:
    groups = [_sources(tensor, func) for tensor in inputs]
    tensors = [tensor for group in groups for tensor, _ in group]
    lenient = {**_plain(options, func), "allow_unused": True, "materialize_grads": False}
    found = iter(func(_plain(outputs, func), tensors, **lenient))
    results: list[Tensor | None] = []
    for group in groups:
        shares = [(spread, next(found)) for _, spread in group]
        is_batched = options["is_grads_batched"]
        dense = [(torch.vmap(spread) if is_batched else spread)(share) for spread, share in shares if share is not None]
        if dense:
            results.append(sum(dense[1:], dense[0]))
        elif options["materialize_grads"]:
            results.append(torch.zeros_like(group[0].target, requires_grad=options["create_graph"]))  # type: ignore[arg-type]
        elif options["allow_unused"]:
            results.append(None)
        else:
            raise RuntimeError(
                "One of the differentiated Tensors appears to not have been used in the graph. "
                "Set allow_unused=True if this is the desired behavior."
            )
    return tuple(results)


def _backward(func: Any, tensors: Any, *, inputs: Any = None, **options: Any) -> None:
    if inputs is not None:
        inputs = [inputs] if isinstance(inputs, Tensor) else inputs
        for tensor in inputs:
            if isinstance(tensor, LazyTensor) and not tensor.plain(func).is_leaf:
                _retain_grad(Tensor.retain_grad, tensor)
        inputs = [source for tensor in inputs for source, _ in _sources(tensor, func)]
    func(_plain(tensors, func), inputs=inputs, **_plain(options, func))


def _retain_grad(func: Any, tensor: LazyTensor) -> None:
    pieces = _joined_pieces(tensor, func)
    tensor.plain(func).retain_grad()
    if tensor.retained is None:
        geometry = tensor.part.without_values()
        tensor.retained = []
        for wanted, values in pieces:
            values.register_hook(partial(_retain, tensor.retained, geometry, wanted))


def _retain(retained: list[Tensor], geometry: KnownPart, wanted: Tensor | None, gradient: Tensor | None) -> None:
    if gradient is not None:
        retained[:] = [sum(retained, geometry.spread(wanted, gradient).clone())]


def _get_grad(func: Any, tensor: LazyTensor) -> Tensor | None:
    if tensor.cell.value is None:  # nothing has asked to retain it
        return None
    value = tensor.plain(func)
    if tensor.retained:
        share = tensor.retained.pop()
        value.grad = share if value.grad is None else value.grad + share
    return value.grad


def _set_grad(func: Any, tensor: LazyTensor, gradient: Tensor | None) -> None:
    if tensor.retained:
        tensor.retained.clear()
    tensor.plain(func).grad = _plain(gradient, func)


def _register_hook(func: Any, tensor: LazyTensor, hook: Callable[[Tensor], Tensor | None]) -> Any:
    if _is_fabrics_check(hook) and tensor.cell.value is None and type(tensor.part) is Packed:
        (is_needed,) = hook.args  # type: ignore[attr-defined]
        return (tensor.part.rows.get() if is_needed else torch.empty(0, requires_grad=True)).register_hook(hook)
    pieces, value = _joined_pieces(tensor, func), tensor.plain(func)
    handle = value.register_hook(hook)
    if pieces:
        hook_pieces(handle, value, pieces, tensor.part.without_values())
    return handle


def _joined_pieces(tensor: LazyTensor, cause: Any) -> list[RowPiece]:
    """As `_pieces`. From now on the true tensor gets their shares too, in each backward that reaches it."""
    pieces = _pieces(tensor, cause)
    if pieces and not tensor.is_joined:
        tensor.is_joined = True
        join_shares(tensor.plain(cause), pieces, tensor.part.without_values())
    return pieces


def _is_fabrics_check(hook: Any) -> bool:
    """Fabric hooks each output. Its hook reads no gradient, and at most checks that Fabric has begun the backward."""
    function = hook.func if type(hook) is partial else None
    is_fabrics = getattr(function, "__module__", None) in ("lightning.fabric.wrappers", "lightning_fabric.wrappers")
    return is_fabrics and getattr(function, "__name__", None) == "_backward_hook" and len(hook.args) == 1


def _get_node(func: Any, tensor: LazyTensor) -> Any:
    if tensor.cell.value is None and not tensor.part.like.requires_grad:
        return None
    node: Any = tensor.plain(func).grad_fn
    pieces = _watched_pieces(tensor.part)
    if node is not None and pieces and not node.metadata.get("wavelet"):
        node.metadata["wavelet"] = True
        # A node keeps all hooks of one kind in one table, which a handle shows.
        handles = node.register_prehook(lambda _: None), node.register_hook(lambda *_: None)
        tables = [handle.hooks_dict_ref() for handle in handles]
        for piece in pieces:
            piece.values.register_hook(partial(_refuse_if_hooked, tables))
    return node


def _get_output_number(func: Any, tensor: LazyTensor) -> int:
    number = OutputNumber(tensor.plain(func).output_nr)
    _, *number.pieces = _sources(tensor, func)
    return number if number.pieces else int(number)


def _refuse_if_hooked(tables: list[dict[int, Any]], _: Tensor) -> None:
    if any(len(table) > 1 for table in tables):
        raise LazyTensorError("a hook was added to the node of a tensor whose real tokens were already used")


GRADIENT_ACCESS: dict[Any, Callable[..., Any]] = {
    torch.autograd.grad: _grad,
    torch.autograd.backward: _backward,
    Tensor.backward: _backward,
    Tensor.retain_grad: _retain_grad,
    Tensor.register_hook: _register_hook,
    Tensor.grad.__get__: _get_grad,  # type: ignore[union-attr]
    Tensor.grad.__set__: _set_grad,  # type: ignore[union-attr]
    Tensor.grad_fn.__get__: _get_node,  # type: ignore[union-attr]
    Tensor.output_nr.__get__: _get_output_number,  # type: ignore[attr-defined]
}
"""Each handler takes the operator and its arguments, of which the first or the ``inputs`` are lazy."""


def _edge_function(_: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    return GRADIENT_ACCESS[func](func, *args, **kwargs or {})


EdgeWithPieces.__torch_function__ = classmethod(_edge_function)  # type: ignore[attr-defined]
