"""Executes the programs of one pass through a GPU's stack: packed if the batch has padding, and else densely."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import after_backward, current_backward
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.forward import ForwardPass, here
from wavelet.tape.kernels.packed_attention import may_pack_attention
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.programs.launch import BlockLaunch, Packing, RowBucket, as_one_node
from wavelet.tape.programs.operands import HeldOperands
from wavelet.tape.programs.packing import PackedProgram, packed_of, rows_of
from wavelet.tape.programs.program import Body, Program
from wavelet.tape.programs.recordings import Pass
from wavelet.tape.programs.refusals import NoProgramError
from wavelet.tape.programs.stacks import PATIENCE, Place, Stack
from wavelet.tape.recording import aging
from wavelet.tape.recording.held import HeldTensor
from wavelet.tape.recording.tape import Tape
from wavelet.tape.rules.operands import packed_part

_MIN_ROW_STEP = 32
_BUCKETS_PER_DOUBLING = 8
"""So at most one row in eight is spare."""
_BYTES_PER_PROCESSOR = 2**16
"""A kernel that writes more for each of a GPU's multiprocessors takes longer than the host needs to launch it."""

_PAUSED = "replays have paused the skipping"
_NO_PADDING = "no padding was found"


class StackPass:
    """One pass of a forward through a stack, or the recomputation of one block.

    Attributes:
        obstacle: Why none of its blocks gets a program.
        last_number: The place of the block that was called last.
    """

    def __init__(self, forward: ForwardPass, stack: Stack, lead: Tensor, *, is_recomputation: bool = False) -> None:
        self._forward, self._stack, self._is_recomputation = forward, stack, is_recomputation
        self.graphs = Pass(stack.lanes)
        self.obstacle, self.last_number = "", -1
        self._shape = lead.shape
        self._against_packing = "" if is_recomputation else stack.against_packing()
        self._has_repeated: bool | None = None
        self._bodies: set[Body] = set()
        self._buckets: dict[RealTokens, RowBucket] = {}
        self._on_backward = _OncePerBackward(stack.live_operands.prepare_for_update)

    def tokens_of(self, lead: Tensor, place: Place) -> RealTokens | None:
        """Return the tokens on which a block should be packed, or None for a dense program."""
        if (part := packed_part(lead)) is not None and lead.cell.value is None:  # type: ignore[attr-defined]
            return part.tokens
        pause = self._against_packing if self._forward.paused.ask_to_pack(place.layer) else _PAUSED
        has_tokens = lead.dim() == 3 and 1 not in lead.shape[:2] and not pause
        tokens: RealTokens | None = here.calls.real_tokens(tuple(lead.shape[:2])) if has_tokens else None
        if tokens is not None and not tokens.is_full:
            return tokens
        self._require_dense(pause or _NO_PADDING)
        return None

    def _require_dense(self, against_packing: str) -> None:
        """Raise `NoProgramError` unless a dense program may gain, which needs graphs for its very shape."""
        if self._has_repeated is None:
            self._has_repeated = self._stack.has_repeated(self._shape)
        if saved_tensor_hooks() is not None:
            raise NoProgramError(f"{against_packing}, and the block is checkpointed")
        if not self._has_repeated:
            raise NoProgramError(f"{against_packing}, and the batch's shape is new")

    def execute(
        self, place: Place, tokens: RealTokens | None, program: Program, inputs: list[Tensor], weights: list[Tensor]
    ) -> Sequence[Tensor]:
        """Return a program's outputs. Raises `NoProgramError` before it has had any effect."""
        is_paused = not self._forward.paused.ask_to_pack(place.layer)
        against_packing = _PAUSED if is_paused else self._against_packing or _NO_PADDING
        if tokens is not None:
            try:
                return self._run_packed(place, tokens, program, inputs, weights)
            except NoProgramError as refusal:
                if any(type(tensor) is LazyTensor for tensor in inputs):
                    raise
                against_packing = str(refusal)
            self._require_dense(against_packing)
        if any(type(tensor) is not Tensor for tensor in inputs):
            raise NoProgramError("the block gets a lazy tensor beside a dense one")
        if program.has_attention_dropout:
            raise NoProgramError(f"{against_packing}, and the attention has a mask and dropout")
        return self._run_dense(program, inputs, weights, against_packing)

    def _run_dense(self, program: Program, inputs: list[Tensor], weights: list[Tensor], why: str) -> Sequence[Tensor]:
        body, lead = program.dense, inputs[0]
        if program.intermediates:
            raise NoProgramError(f"{why}, and the block fills a cache")
        self._fuse_if_due(program, body, lead.numel())
        num_processors = torch.cuda.get_device_properties(lead.device).multi_processor_count
        mean_bytes = program.bytes_per_element * lead.numel() / program.num_kernels
        if mean_bytes > _BYTES_PER_PROCESSOR * num_processors and not body.is_fused:
            raise NoProgramError(f"{why}, and the GPU is busy without graphs")
        held = self._hold([*(weight for place, weight in enumerate(weights) if place not in body.written), *inputs])
        launch = BlockLaunch(body, inputs, weights, held)
        graphs = self.graphs.launch(launch, self._pool_bytes(program, lead.numel(), launch))
        if graphs is None:
            raise NoProgramError(f"{why}, and {self.graphs.obstacle}")
        self._count(body, "dense", has_graphs=True)
        return as_one_node(launch, graphs, self._on_backward)

    def _run_packed(
        self, place: Place, tokens: RealTokens, program: Program, inputs: list[Tensor], weights: list[Tensor]
    ) -> Sequence[Tensor]:
        forward, packed = self._forward, self._packed(program, inputs, weights)
        grid = inputs[0].shape[0], inputs[0].shape[1]
        lazies = [tensor for tensor in inputs if type(tensor) is LazyTensor]
        ordinary = [tensor for tensor in inputs if type(tensor) is not LazyTensor]
        taken = packed.prologue.run(forward.memo, inputs, weights)
        if tokens not in self._buckets:
            self._buckets[tokens] = _bucket_of(tokens)
        bucket = self._buckets[tokens]
        layouts = packed.layouts(forward.memo, taken, tokens, grid, len(bucket.sources))
        rows = [self._rows_of(taken[place], tokens, grid, dim) for place, dim in packed.row_inputs]
        held = self._hold([*weights, *ordinary])
        launch = BlockLaunch(
            packed.body, rows, weights, held, Packing(bucket, layouts, partial(packed.draw, tokens, grid))
        )
        graphs = None
        if not self._is_recomputation:
            num_elements = len(bucket.sources) * rows[0].size(1)
            self._fuse_if_due(program, packed.body, num_elements)
            graphs = self.graphs.launch(launch, self._pool_bytes(program, num_elements, launch))
            self._count(packed.body, "packed", has_graphs=graphs is not None)
        if graphs is not None or launch.recomputes:
            outputs = as_one_node(launch, graphs, self._on_backward)
        else:
            outputs = launch.compute(rows, weights)

        places = [place for place, tensor in enumerate(inputs) if type(tensor) is LazyTensor]
        replay = partial(_replay, program, held, places, launch.position)
        call = OperatorCall(replay, tuple(lazies), {}, lazies[0].tape if lazies else here.tape or Tape(forward))
        work_per_token = sum(layer.work_per_token for layer in packed.layers)
        call.count_layer(place.layer, tokens.size, work_per_token).add(tokens.count, are_all=False)
        if not forward.is_passive:  # or the products outside of the blocks would be missing
            packed.count_attention(forward.savings, grid)
        if not lazies:
            aging.watch(call.tape)
            largest = max(range(len(weights)), key=lambda n: (weights[n].requires_grad, weights[n].numel()))
            call.tape.note_weight(HeldTensor(weights[largest], held.copies[largest]))
            if here.block is not None:
                here.tape = call.tape
        results: Sequence[Tensor] = call.result(packed.parts(outputs, tokens, grid))
        return results

    def _packed(self, program: Program, inputs: list[Tensor], weights: list[Tensor]) -> PackedProgram:
        """Return the packed program, if its attention may have the packed kernel."""
        packed = packed_of(program, inputs, weights)
        for site in packed.attentions:
            if not may_pack_attention(self._forward.switches, site.example.dropout_p):
                raise NoProgramError("the fast attention or the fast dropout is turned off")
            self._forward.model.has_attention_dropout |= bool(site.example.dropout_p)
            if site.example.dropout_p and not self._forward.watches_attention:
                raise NoProgramError("the attention's dropout was turned on late")
        return packed

    def _rows_of(self, tensor: Tensor, tokens: RealTokens, grid: tuple[int, int], dim: int) -> Tensor:
        """Pack an input. One that all blocks share, such as the rotations of the positions, is packed once."""
        pack = partial(rows_of, tensor, tokens, grid, dim)
        is_constant = type(tensor) is not LazyTensor and not tensor.requires_grad
        return self._forward.memo.get(tensor, (tokens, dim), pack) if is_constant else pack()

    def _hold(self, tensors: list[Tensor]) -> HeldOperands:
        held = HeldOperands.of(tensors)
        if held is None:
            raise NoProgramError("the memory of a weight or an input is not torch's own")
        self._stack.live_operands.add(held)
        return held

    def _fuse_if_due(self, program: Program, body: Body, num_elements: int) -> None:
        """Fuse only at the beginning of a pass, so that a recording has one kind of step."""
        is_first = body not in self._bodies
        self._bodies.add(body)
        if is_first and body.may_fuse and body.bytes_so_far >= PATIENCE.bytes_before_fusing:
            body.fuse()
        body.bytes_so_far += program.cost_in_bytes(num_elements)

    def _pool_bytes(self, program: Program, num_elements: int, launch: BlockLaunch) -> float:
        keeps_activations = launch.trained and not launch.recomputes
        return program.bytes_per_element * num_elements * (self._stack.num_blocks if keeps_activations else 1)

    def _count(self, body: Body, kind: str, *, has_graphs: bool) -> None:
        if not has_graphs:
            way = f"{kind}, without graphs, since {self.graphs.obstacle}"
        else:
            way = f"{kind} and fused, from CUDA graphs" if body.is_fused else f"{kind}, from CUDA graphs"
            self._forward.savings.kernels["CUDA graphs"] += 1
        self._forward.savings.programs[way] += 1


def _bucket_of(tokens: RealTokens) -> RowBucket:
    count = tokens.count
    step = max(_MIN_ROW_STEP, (1 << (count.bit_length() - 1)) // _BUCKETS_PER_DOUBLING)
    num_rows = -(-count // step) * step
    return RowBucket(count, torch.arange(num_rows, device=tokens.positions.device).clamp_(max=count - 1))


def _replay(
    program: Program, held: HeldOperands, places: Sequence[int], position: RandomPosition, *dense: Tensor
) -> Any:
    """Run a program on the true tensors of its lazy inputs, which have these ``places``, with the same dropout."""
    with held.as_in_forward() as operands, position.revisited():
        weights, inputs = operands[: len(program.weights)], operands[len(program.weights) :]
        for place, tensor in zip(places, dense, strict=True):
            inputs.insert(place, tensor)
        return tuple(program.dense.graph.forward(*inputs, *weights))


class _OncePerBackward:
    """Calls a function at the end of each backward in which this is called."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._last_backward: int | None = None

    def __call__(self) -> None:
        if self._last_backward != current_backward():
            self._last_backward = current_backward()
            after_backward(self._callback)
