"""The two CUDA graphs of one block in one bucket, and the fixed buffers through which they are fed.

All buffers lie in a shared pool, and are known here only by their addresses. They hold their values from the copy that
fills them until the graph has run, and results are copied out at once. So no memory of a graph reaches the user.
"""

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import dynamo
from wavelet._utils._torch.cuda_graphs import copies_of, unowned
from wavelet.devices.graphs import GraphPool
from wavelet.tape.auditing import audit
from wavelet.tape.programs.launch import BlockLaunch, Gradients


def signature_of(launch: BlockLaunch) -> Hashable:
    """Return all that a graph freezes of a call, beyond what Dynamo's guards have checked."""
    body = launch.body
    if launch.bucket is None:
        forms: Any = tuple([(tensor.shape, tensor.stride()) for tensor in launch.inputs])
    else:
        forms = len(launch.bucket.sources), *map(len, launch.bounds), launch.constants
    written = [launch.weights[place].data_ptr() for place in body.written]
    addresses = launch.held.addresses[: len(launch.weights) - len(written)]
    return body, body.is_fused, body.used_outputs, launch.recomputes, forms, addresses, tuple(written)


class CapturedBlock:
    """Captures a call's forward. Its activations stay allocated until `capture_backward`."""

    def __init__(self, pool: GraphPool, launch: BlockLaunch, masks: Sequence[Tensor]) -> None:
        self.signature = signature_of(launch)
        self._function, self.used_outputs = launch.body.function, launch.body.used_outputs
        self._ambient, self._constants = launch.ambient, launch.constants
        self._trained, self._num_inputs = launch.trained, len(launch.inputs)
        self._weights = [_leaf(weight) for weight in launch.weights]
        self._forms = [_form(launch, tensor) for tensor in (*launch.inputs, *masks)]
        self._forms += [tensor.to("meta") for tensor in launch.bounds]
        self._is_packed = launch.bucket is not None
        self._device = launch.device
        self._recomputes = launch.recomputes
        self._forward: Any
        self._backward: Any = None
        self._forward, (buffers, outputs) = pool.capture(lambda: self._run(has_graph=not self._recomputes))
        self._buffers, self._outputs = list(map(unowned, buffers)), list(map(unowned, outputs))
        self._activations = (buffers, outputs) if self._trained and not self._recomputes else None

    def _run(self, *, has_graph: bool) -> tuple[list[Tensor], list[Tensor]]:
        """Run the body on new buffers, and return those with its outputs."""
        with _as_in_call(self._ambient, has_graph=has_graph):
            buffers = [_buffer_like(form, self._device) for form in self._forms]
            return buffers, _call(self._function, buffers, self._weights, self._constants, self._is_packed)

    def capture_backward(self, pool: GraphPool) -> None:
        """Capture the backward, which frees the activations for the graphs that are captured later."""
        if not self._trained:
            return

        def backward() -> tuple[Sequence[Tensor], list[Tensor], Sequence[Tensor | None]]:
            buffers, outputs = self._activations or self._run(has_graph=True)
            self._activations = None
            operands = [*buffers[: self._num_inputs], *self._weights]
            upstream = [torch.empty_like(outputs[place]) for place in self.used_outputs]
            found = _gradients([outputs[place] for place in self.used_outputs], operands, self._trained, upstream)
            return buffers, upstream, found

        graph, (buffers, upstream, found) = pool.capture(backward)
        self._backward_buffers = list(map(unowned, buffers)) if self._recomputes else []
        self._upstream = list(map(unowned, upstream))
        self._gradients = [None if gradient is None else unowned(gradient) for gradient in found]
        self._backward = graph

    def discard(self) -> None:
        """Let go of the pool. A node may still hold this step, but does not launch it."""
        self._forward = self._backward = self._activations = None

    def forward(self, launch: BlockLaunch, masks: Sequence[Tensor]) -> None:
        """Launch the forward."""
        _fill(self._buffers, launch, masks)
        self._forward.replay()

    def outputs(self, launch: BlockLaunch) -> list[Tensor]:
        """Return the results of the forward that has just been launched."""
        if launch.bucket is None:
            return [output.clone() for output in self._outputs]
        return [output[: launch.bucket.num_real].clone() for output in self._outputs]

    def backward(self, launch: BlockLaunch, gradients: Sequence[Tensor | None]) -> Gradients:
        """Launch the backward, and return copies of its results."""
        bucket = launch.bucket
        for buffer, place in zip(self._upstream, self.used_outputs, strict=True):
            gradient = gradients[place]
            assert gradient is not None
            if bucket is None:
                buffer.copy_(gradient)
            else:
                buffer[: bucket.num_real].copy_(gradient)
                buffer[bucket.num_real :].zero_()
        if self._recomputes:
            with launch.position.revisited():
                masks, drawing = launch.draw()
                _fill(self._backward_buffers, launch, masks)
                with drawing:
                    self._backward.replay()
        else:
            self._backward.replay()
        results: Gradients = []
        for place, gradient in zip(self._trained, self._gradients, strict=True):
            if place >= self._num_inputs:
                break
            rows = gradient if gradient is None or bucket is None else gradient[: bucket.num_real]
            results.append(None if rows is None else rows.clone())
        of_weights = self._gradients[len(results) :]
        copies = iter(copies_of([gradient for gradient in of_weights if gradient is not None]))
        return results + [None if gradient is None else next(copies) for gradient in of_weights]


def warm_up(launch: BlockLaunch, masks: Sequence[Tensor]) -> None:
    """Run a call once without effects. Compiling, and a library's first call with a shape, cannot be captured.

    Raises:
        AuditError: Inductor's code has other results than torch's.
    """
    body, is_packed = launch.body, launch.bucket is not None
    weights = [
        weight.clone() if place in body.written else _leaf(weight) for place, weight in enumerate(launch.weights)
    ]
    buffers = [_buffer_like(_form(launch, tensor), launch.device) for tensor in (*launch.inputs, *masks)]
    buffers += map(torch.empty_like, launch.bounds)
    _fill(buffers, launch, masks)

    def run(function: Any, *, has_graph: bool) -> Sequence[Tensor]:
        with _as_in_call(launch.ambient, has_graph=has_graph), launch.position.revisited():
            return _call(function, buffers, weights, launch.constants, is_packed)

    outputs = run(body.function, has_graph=True)
    if launch.recomputes:
        run(body.function, has_graph=False)
    if launch.trained:
        used = [outputs[place] for place in body.used_outputs]
        _gradients(used, [*buffers[: len(launch.inputs)], *weights], launch.trained, list(map(torch.ones_like, used)))
    if body.is_fused:
        for found, wanted in zip(outputs, run(body.graph.forward, has_graph=False), strict=True):
            audit.compare("a fused program", found, wanted, "skip=False")


@contextmanager
def _as_in_call(ambient: Any, *, has_graph: bool) -> Iterator[None]:
    """Autocast's cache would keep casts of the weights across graphs, and so across updates."""
    dtype = ambient.cuda_autocast
    with ambient.restored(), torch.autocast("cuda", dtype, enabled=dtype is not None, cache_enabled=False):
        with torch.set_grad_enabled(has_graph and ambient.has_gradient):
            yield


def _call(
    function: Any, buffers: Sequence[Tensor], weights: Sequence[Tensor], constants: Any, is_packed: bool
) -> list[Tensor]:
    for buffer in buffers if is_packed else ():
        dynamo.mark_as_varying(buffer, 0)  # so that Inductor compiles once for all buckets
    return list(function(*buffers, *weights, *constants))


def _gradients(
    outputs: Sequence[Tensor], operands: Sequence[Tensor], trained: Sequence[int], upstream: Sequence[Tensor]
) -> Sequence[Tensor | None]:
    """Run a backward on this thread, which has the capture and the libraries' handles."""
    with torch.autograd.set_multithreading_enabled(False), torch.autocast("cuda", enabled=False):
        return torch.autograd.grad(outputs, [operands[place] for place in trained], upstream, allow_unused=True)


def _leaf(weight: Tensor) -> Tensor:
    """Return an alias with a graph of its own, which has none of the user's hooks and none of DDP's."""
    return unowned(weight).requires_grad_(weight.requires_grad)


def _form(launch: BlockLaunch, tensor: Tensor) -> Tensor:
    """Return a tensor without values that looks like the buffer of an input."""
    if launch.bucket is None:
        form = torch.empty_like(tensor, device="meta")
    else:
        form = torch.empty((len(launch.bucket.sources), *tensor.shape[1:]), dtype=tensor.dtype, device="meta")
    return form.requires_grad_(tensor.requires_grad and launch.ambient.has_gradient)


def _buffer_like(form: Tensor, device: torch.device) -> Tensor:
    return torch.empty_like(form, device=device, requires_grad=form.requires_grad)


def _fill(buffers: Sequence[Tensor], launch: BlockLaunch, masks: Sequence[Tensor]) -> None:
    """Copy a call's arguments into buffers. Spare rows repeat a real one, so that all their results are finite."""
    by_row = () if launch.bucket is None else (*launch.inputs, *masks)
    with torch.no_grad():
        for buffer, rows in zip(buffers, by_row, strict=False):
            torch.index_select(rows, 0, launch.bucket.sources, out=buffer)  # type: ignore[union-attr]
        for buffer, tensor in zip(buffers[len(by_row) :], launch.bounds if by_row else launch.inputs, strict=True):
            buffer.copy_(tensor)
