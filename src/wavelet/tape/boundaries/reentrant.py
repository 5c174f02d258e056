"""Checkpointing with ``use_reentrant=True``, which is a custom autograd function and so cannot take lazy tensors.

1. The block's forward runs first, on lazy tensors and without a graph, as it would inside the function.
2. Torch's function then gets the known values of the inputs, and a forward that only returns those of the outputs.
   Its backward recomputes the block on twins.
3. The tape gets an entry that makes the same node for the true tensors, whose backward recomputes the block densely.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.boundaries.checkpointing import CheckpointedBlock
from wavelet.tape.entry.mode import without_mode
from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.substitute import Substitute
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.recording.tape import Cell, as_results


def checkpoint_reentrant(apply: Callable[..., Any], function: Any, preserves_rng: bool, *args: Any) -> Any:
    """Return what ``apply(function, preserves_rng, *args)`` would, which applies torch's ``CheckpointFunction``."""
    block, random_state = CheckpointedBlock(is_reentrant=True), torch.get_rng_state()
    with block.running():
        with without_mode():
            inputs = [_lazy_or_plain(block.operand(arg)) if isinstance(arg, Substitute) else arg for arg in args]
        with torch.no_grad():
            returned = function(*inputs)
        with without_mode():
            outputs = list(returned) if isinstance(returned, tuple) else [returned]
            outputs = [
                _lazy_or_plain(block.operand(item)) if isinstance(item, Substitute) else item for item in outputs
            ]
    with without_mode():
        results = _with_node(partial(_make_node, apply, preserves_rng, random_state), block, function, inputs, outputs)
    return tuple(results) if isinstance(returned, tuple) else results[0]


def _with_node(make_node: Any, block: CheckpointedBlock, function: Any, inputs: list[Any], outputs: list[Any]) -> Any:
    inputs = [_lazy_or_plain(arg) for arg in inputs]  # the block may have replayed them
    cells = [arg.cell if type(arg) is LazyTensor else None for arg in inputs]
    forms = [item.part.without_values() if type(item) is LazyTensor else None for item in outputs]
    values = [_values_of(item.part).detach() if type(item) is LazyTensor else item for item in outputs]
    known_inputs = [_values_of(arg.part) if type(arg) is LazyTensor else arg for arg in inputs]
    results = list(make_node(partial(_recompute_known, block, function, cells, forms), values, known_inputs))

    places = [place for place, form in enumerate(forms) if form is not None]
    if not places:
        return results
    lazies = [outputs[place] for place in places]
    recompute = partial(_recompute_densely, block, function, places)
    call = OperatorCall(make_node, (recompute, lazies, inputs), {}, lazies[0].tape)
    with_graph = call.result(tuple(_with_values(outputs[place].part, results[place]) for place in places))
    for place, lazy, fresh in zip(places, lazies, with_graph, strict=True):
        if lazy.block is block:  # as in torch, a hook inside the block holds the very tensor that gets the graph
            lazy.become(fresh.part, fresh.tape, fresh.cell)
            lazy.block = fresh.block
            results[place] = lazy
        else:
            fresh.alias(lazy)
            results[place] = fresh
    return results


def _make_node(
    apply: Any, preserves_rng: bool, random_state: Tensor, recompute: Any, outputs: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    """Give computed outputs the node of a checkpoint that began with this random state."""
    pending = [tuple(outputs)]

    def run(*args: Any) -> Any:
        return pending.pop() if pending else recompute(*args)

    if not torch.is_grad_enabled():
        return pending.pop()
    with torch.random.fork_rng(devices=[]):
        torch.set_rng_state(random_state)
        return apply(run, preserves_rng, *inputs)


def _recompute_known(
    block: CheckpointedBlock, function: Any, cells: list[Cell | None], forms: list[KnownPart | None], *args: Any
) -> tuple[Any, ...]:
    with block.recomputing():
        with without_mode():
            inputs = [
                arg if cell is None else block.twin(cell, _with_values(block.inputs[cell].part, arg))
                for cell, arg in zip(cells, args, strict=True)
            ]
        returned = function(*inputs)
        with without_mode():
            outputs = returned if isinstance(returned, tuple) else (returned,)
            return tuple(_in_form(block, item, form) for item, form in zip(outputs, forms, strict=True))


def _recompute_densely(block: CheckpointedBlock, function: Any, places: list[int], *args: Any) -> tuple[Any, ...]:
    with block.recomputing(may_pack=False):
        outputs = as_results(function(*args))
        with without_mode():
            return tuple(_in_form(block, outputs[place], None) for place in places)


def _in_form(block: CheckpointedBlock, output: Any, form: KnownPart | None) -> Any:
    """Return a recomputed output as the forward has given it to the node: its rows, or its dense values."""
    if not isinstance(output, Tensor):
        return output
    output = _lazy_or_plain(block.operand(output)) if isinstance(output, Substitute) else output
    if type(output) is LazyTensor:
        if isinstance(form, Packed):
            if (rows := output.part.rows_for(form.tokens, form.dims)) is not None:
                return rows.get()
        else:
            dense, allowed = output.part.marked(), None if form is None else form.unknown
            if dense.unknown is None or (allowed is not None and not bool((dense.unknown & ~allowed).any())):
                return dense.values
        output = output.plain("checkpoint")
    return form.gathered(None, output) if isinstance(form, Packed) else output


def _lazy_or_plain(value: Any) -> Any:
    """Return the true tensor of a substitute, unless it is a lazy tensor that is not settled."""
    is_lazy = type(value) is LazyTensor and value.cell.value is None
    return value.plain("checkpoint") if isinstance(value, Substitute) and not is_lazy else value


def _values_of(part: KnownPart) -> Tensor:
    return part.rows.get() if isinstance(part, Packed) else part.values


def _with_values(part: KnownPart, values: Tensor) -> KnownPart:
    if isinstance(part, Packed):
        return part.with_rows(LazyRows(values), part.strides)
    return Marked(values, part.unknown, part.tokens, part.strides, hidden=part.hidden, stays_lazy=True)
