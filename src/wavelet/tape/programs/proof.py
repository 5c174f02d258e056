"""Proves that a program treats each token by itself, apart from its attention.

The graph runs on the tape, for a small batch with padding. The tape's rules keep a tensor packed only if each of its
rows follows from the same row of the operands. So the proof holds if everything stays packed, and if the batch's sizes
serve only as shapes.
"""

import operator
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, fx
from torch.nn import functional as F

from wavelet._utils._torch.dynamo import example_of, expression_of
from wavelet.tape.entry.mode import inside
from wavelet.tape.forward import ForwardPass, ModelState
from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.substitute import substitutes_in
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.programs.program import Program
from wavelet.tape.programs.refusals import NoProgramError
from wavelet.tape.recording.tape import Tape, as_results
from wavelet.tape.rules.indexing import for_each_dim, is_basic
from wavelet.tape.rules.operands import packed_part
from wavelet.tape.savings import Savings, name_of
from wavelet.tape.switches import Switches

LENGTHS = 7, 2, 5
"""The texts of the proof's batch. Its sizes are primes, which no reshaping can confuse."""
GRID = len(LENGTHS), max(LENGTHS)
_TAKING_SHAPES = frozenset({"view", "reshape", "expand", "unflatten"})


def real_tokens(device: torch.device) -> RealTokens:
    """Return the real tokens of the proof's batch."""
    positions = torch.arange(GRID[1], device="cpu")
    return RealTokens(positions < torch.tensor(LENGTHS, device="cpu")[:, None], device)


def prove(
    program: Program, known: Mapping[fx.Node, Tensor | None], rows: Mapping[fx.Node, int], device: torch.device
) -> dict[fx.Node, int]:
    """Return the nodes of the linear layers, with their multiplications for each token.

    Args:
        program: What is proved.
        known: Its weights, and the dense inputs of its body for the proof's batch. The rest of its prologue has None.
        rows: The inputs that have a row for each token, with the dimension of their positions.

    Raises:
        NoProgramError: The proof fails.
    """
    tokens = real_tokens(device)
    forward = ForwardPass(ModelState(Switches(), 0.0, frozenset()), Savings())
    tape = _TapeOfProof(forward)

    def as_lazy(dense: Any, dim: int) -> Any:
        packed = LazyRows(tokens.pack(dense, (0, dim), GRID))
        strides = CONTIGUOUS if len(dense) == GRID[0] else None
        return LazyTensor.of(Packed(packed, tokens, (0, dim), (GRID[0], *dense.shape[1:]), strides), tape)

    proof = _Proof(program, tokens, forward.savings)
    with refusing_draws(device), inside(None, is_idle=True, block=None, tape=None), torch.no_grad():
        proof.run(initial_env={**known, **{node: as_lazy(known[node], dim) for node, dim in rows.items()}})
    return proof.layers


@contextmanager
def refusing_draws(device: torch.device) -> Iterator[None]:
    """Raise `NoProgramError` if the enclosed code draws random numbers, and put the generator's state back."""
    generator = torch.cuda.default_generators[device.index] if device.type == "cuda" else torch.default_generator
    random_state = generator.get_state()
    try:
        yield
    finally:
        has_drawn = not torch.equal(generator.get_state(), random_state)
        if has_drawn:
            generator.set_state(random_state)
    if has_drawn:
        raise NoProgramError("the block draws random numbers other than dropout's")


def is_active_dropout(node: fx.Node) -> bool:
    """Whether a node is a call of dropout that draws a mask."""
    if node.target is not F.dropout:
        return False
    _, rate, is_training, _ = dropout_arguments(*node.args, **node.kwargs)
    return bool(is_training and rate)


def dropout_arguments(input: Any, p: Any = 0.5, training: Any = True, inplace: Any = False) -> tuple[Any, ...]:
    """Return the arguments of ``F.dropout`` in their order."""
    return input, p, training, inplace


class _TapeOfProof(Tape):
    def replay(self, cause: Any) -> None:
        raise NoProgramError(f"the block needs its padding in {name_of(cause)}")


class _Proof(fx.Interpreter):  # type: ignore[misc]
    """Runs a graph on lazy tensors. Attention and dropout, which packing replaces, only pass their input on."""

    def __init__(self, program: Program, tokens: RealTokens, savings: Savings) -> None:
        super().__init__(program.dense.graph)
        self.extra_traceback = False
        self._tokens, self._attentions = tokens, dict(program.attentions)
        self._savings = savings
        self.layers: dict[fx.Node, int] = {}

    def run_node(self, node: fx.Node) -> Any:
        if node in self._attentions:
            return self._attend(node)
        if is_active_dropout(node):
            return self._drop(node)
        before = self._savings.plain_multiplications
        result = super().run_node(node)
        if work := self._savings.plain_multiplications - before:
            self.layers[node] = work // self._tokens.size
        if node.op not in ("placeholder", "output"):
            self._check(node, result)
        return result

    def _attend(self, node: fx.Node) -> Tensor:
        heads = [self.env[argument] for argument in self._attentions[node][:3]]
        if any((part := packed_part(tensor)) is None or part.dims != (0, 2) for tensor in heads):
            raise NoProgramError("the block attends to other tokens than its own")
        query: Tensor = heads[0]
        return query.to(example_of(node).dtype, copy=True)

    def _drop(self, node: fx.Node) -> Tensor:
        source, rate, _, is_in_place = dropout_arguments(*node.args, **node.kwargs)
        values: Tensor = self.env[source]
        example = example_of(source)
        part = packed_part(values)
        is_usual = type(rate) is float and 0 < rate < 1 and not is_in_place
        if part is None or part.dims != (0, 1) or not is_usual or not example.is_contiguous():
            raise NoProgramError("the block has a dropout that is in place, or not on each token's features")
        return values.clone()

    def _check(self, node: fx.Node, result: Any) -> None:
        name = name_of(node.target)
        operands = [self.env[operand] for operand in node.all_input_nodes]
        reads_tokens = bool(substitutes_in(operands)) and not name.startswith("new_")
        for value, example in zip(as_results(result), as_results(example_of(node)), strict=False):
            if isinstance(value, Tensor) and not self._is_by_token(value, example, reads_tokens=reads_tokens):
                raise NoProgramError(f"the block mixes tokens, or depends on their positions, in {name}")
            if isinstance(value, Tensor) and name not in _TAKING_SHAPES and any(map(_is_size, node.all_input_nodes)):
                raise NoProgramError(f"the block computes with the batch's size, in {name}")
        if node.target is operator.getitem and (part := packed_part(self.env[node.args[0]])) is not None:
            # Such a slice takes all tokens of this batch, but maybe not all rows of another.
            items = for_each_dim(node.args[1], len(part.shape)) if is_basic(node.args[1]) else ()
            by_dim = [item for item in items if item is not None]
            if not by_dim or any(by_dim[dim] != slice(None) for dim in part.dims):
                raise NoProgramError("the block selects some of its tokens")

    def _is_by_token(self, value: Tensor, example: Tensor, *, reads_tokens: bool) -> bool:
        """Whether a result has a row for each real token of any batch, or does not depend on the batch at all."""
        sizes = list(map(expression_of, example.shape))
        if type(value) is not LazyTensor:
            return all(isinstance(size, int) for size in sizes) and not reads_tokens
        part = packed_part(value)
        if part is None or value.cell.value is not None or part.tokens is not self._tokens:
            return False
        has_fixed_features = all(isinstance(size, int) for dim, size in enumerate(sizes) if dim not in part.dims)
        return has_fixed_features and part.grid in (GRID, (self._tokens.size,))


def _is_size(node: fx.Node) -> bool:
    """Whether a node is a number, or a tuple of them, that depends on the batch's sizes."""
    return any(isinstance(item, (torch.SymInt, torch.SymFloat, torch.SymBool)) for item in as_results(example_of(node)))
