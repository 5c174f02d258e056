"""One call of a program, and the autograd node that stands for all of its operators.

The node's backward comes from a CUDA graph. If that cannot serve, as for a second derivative or after another forward
has overwritten the activations, the node computes the block again from its inputs. So it bears all that torch's do.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import Ambient
from wavelet._utils._torch.autograd import keeps_graph
from wavelet._utils._torch.interception import apply_own_with_results, is_in_checkpoint, is_in_transform
from wavelet._utils._torch.tensors import has_storage
from wavelet.devices.attention.packed import Layout
from wavelet.devices.graphs import RandomPosition
from wavelet.tape.programs.operands import HeldOperands
from wavelet.tape.programs.packing import Noise, patterns_of, tensors_of
from wavelet.tape.programs.program import Body

Gradients = list[Tensor | None]


class RowBucket(NamedTuple):
    """The rows of a packed call, rounded up. Each is a copy of its row in ``sources``: a spare one of the last."""

    num_real: int
    sources: Tensor


class Packing(NamedTuple):
    """What a packed body needs beside its rows: their bucket, each attention's layout, and its dropout masks."""

    bucket: RowBucket
    layouts: Sequence[Layout]
    draw: Callable[[], Noise]


class BlockLaunch:
    """What a body needs for one call.

    Args:
        body: The graph.
        inputs: Its first arguments, which are rows or dense tensors. A CUDA graph gets copies of them.
        weights: Its weights.
        held: The user's tensors as they are now. They begin with the weights that the body does not write, and for a
            dense body they end with its inputs.
        packing: None for a dense body.

    Attributes:
        bounds, constants: The further arguments of a packed body, before its weights and after them.
        position: The state of the random generator before the call.
        recomputes: Whether the block is checkpointed, and so must keep only its inputs.
        trained: The places among the inputs and the weights of those that need a gradient.
    """

    def __init__(
        self,
        body: Body,
        inputs: Sequence[Tensor],
        weights: Sequence[Tensor],
        held: HeldOperands,
        packing: Packing | None = None,
    ) -> None:
        self.body, self.inputs, self.weights, self.held = body, inputs, weights, held
        self._packing = packing
        self.bucket = None if packing is None else packing.bucket
        self.bounds = [] if packing is None else tensors_of(packing.layouts)
        self.constants = () if packing is None else (patterns_of(packing.layouts),)
        self.recomputes = is_in_checkpoint()
        self.device = inputs[0].device
        self.ambient = Ambient.now()
        self.position = RandomPosition.of(self.device)
        tensors = (*inputs, *weights) if self.ambient.has_gradient else ()
        self.trained = [place for place, tensor in enumerate(tensors) if tensor.requires_grad]

    def draw(self) -> tuple[list[Tensor], AbstractContextManager[None]]:
        """Draw the dropout masks. Return them, and the context in which the body must run."""
        if self._packing is None:
            return [], nullcontext()
        noise = self._packing.draw()
        return noise.masks, noise.position.revisited()

    def compute(self, inputs: Sequence[Tensor], weights: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Run the body with torch's own operators and nodes."""
        masks, drawing = self.draw()
        layouts = () if self._packing is None else self._packing.layouts
        without_spare_rows = [layout._replace(starts=layout.starts.clamp(max=len(inputs[0]))) for layout in layouts]
        bounds = tensors_of(without_spare_rows)
        with drawing:
            return tuple(self.body.graph.forward(*inputs, *masks, *bounds, *weights, *self.constants))

    def recompute_gradients(self, gradients: Sequence[Tensor | None]) -> Gradients:
        """Return the gradients of the trained operands, by running the forward again as it was."""
        creates_graph = torch.is_grad_enabled()
        with self.ambient.restored(), self.position.revisited(), self.held.as_in_forward() as tensors:
            held = iter(tensors)
            written = self.body.written
            weights = [weight.clone() if place in written else next(held) for place, weight in enumerate(self.weights)]
            operands = [*(self.inputs if self._packing else held), *weights]
            own = set(map(id, (*self.inputs, *self.weights)))
            for place in self.trained:  # the backward must stop here, also if one operand is computed from another
                if id(operands[place]) in own:
                    operands[place] = operands[place].view_as(operands[place])
            outputs = self.compute(operands[: len(self.inputs)], operands[len(self.inputs) :])
        used = [place for place, gradient in enumerate(gradients) if gradient is not None]
        found = torch.autograd.grad(
            [outputs[place] for place in used],
            [operands[place] for place in self.trained],
            [gradients[place] for place in used],
            create_graph=creates_graph,
            allow_unused=True,
        )
        return list(found)


class Graphs(Protocol):
    """The CUDA graphs of one call, which has already been launched."""

    def outputs(self) -> Sequence[Tensor]:
        """Return the forward's results, in memory of their own."""

    def backward(self, launch: BlockLaunch, gradients: Sequence[Tensor | None]) -> Gradients | None:
        """Return the gradients of the trained operands, or None if the graph cannot give them."""


def as_one_node(launch: BlockLaunch, graphs: Graphs | None, on_backward: Callable[[], None]) -> Sequence[Tensor]:
    """Return a call's outputs with one node behind them. Without ``graphs``, this runs it and keeps nothing."""
    if not launch.trained:
        return launch.compute(launch.inputs, launch.weights) if graphs is None else graphs.outputs()
    operands = (*launch.inputs, *launch.weights)
    launch.held.awaits_backward = True
    return apply_own_with_results(
        WholeBlock, launch, graphs, on_backward, *[operands[place] for place in launch.trained]
    )


class WholeBlock(torch.autograd.Function):
    """A whole block. It saves nothing through autograd, so that a checkpoint around it has nothing to recompute.

    Its backward may set the random state, so the engine must not run it beside a forward.
    """

    @staticmethod
    def forward(
        ctx: Any, launch: BlockLaunch, graphs: Graphs | None, on_backward: Any, *_: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.call = launch, graphs, on_backward
        ctx.set_materialize_grads(False)
        results = launch.compute(launch.inputs, launch.weights) if graphs is None else graphs.outputs()
        outputs = tuple([result.detach() for result in results])  # torch forbids writes to a function's view
        ctx.mark_non_differentiable(*[outputs[place] for place in launch.body.constant_outputs])
        return outputs

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if ctx.call is None:
            raise RuntimeError(
                "Trying to backward through the graph a second time. Specify retain_graph=True if you need to."
            )
        launch, graphs, on_backward = ctx.call
        given = [gradient for gradient in gradients if gradient is not None]
        are_plain = all(type(gradient) is Tensor and has_storage(gradient) for gradient in given)
        found: Gradients | None = None if given else [None] * len(launch.trained)
        if given and graphs is not None and are_plain and not torch.is_grad_enabled() and not is_in_transform():
            found = graphs.backward(launch, gradients)
        if found is None:
            found = launch.recompute_gradients(gradients)
        launch.held.awaits_backward = False
        on_backward()
        if not keeps_graph():
            ctx.call = None
        return None, None, None, *found
