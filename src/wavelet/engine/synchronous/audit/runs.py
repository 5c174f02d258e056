"""The two sides of an audit. Both run without dropout, and leave everything as they have found it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils._torch.autograd import next_node_number
from wavelet._utils._torch.compiler import eager
from wavelet.devices import Device, move
from wavelet.engine.synchronous.attempt import Attempt, Workspace
from wavelet.engine.synchronous.audit.outcome import BatchOutcome
from wavelet.engine.synchronous.audit.spilling import spilling
from wavelet.engine.synchronous.choice import BatchChoice
from wavelet.engine.synchronous.correction import LocalPeers
from wavelet.engine.synchronous.loss import run_loss
from wavelet.engine.synchronous.model import Model
from wavelet.engine.synchronous.request import GradientRequest
from wavelet.waves.checks.module_state import rehearsal
from wavelet.waves.checks.probe import reaches_back
from wavelet.waves.checks.projection import projected, projector
from wavelet.waves.checks.sandbox import Sandbox
from wavelet.waves.executor import without_autocast
from wavelet.waves.graph import Graph
from wavelet.waves.microbatches.outputs import without_caches
from wavelet.waves.refusal import Code, Refused


class Reference(NamedTuple):
    """What the plain loop computes.

    Args:
        outcome: its results.
        trained: the tensors that get a gradient, other than those that the forward has made.
        is_rounded: whether anything was computed in 16 bits.
    """

    outcome: BatchOutcome
    trained: Sequence[Tensor]
    is_rounded: bool


def run_plainly(workspace: Workspace, device: Device, batch: Any) -> Reference:
    """Run a batch as the plain loop does, in little memory. Raises `Refused` if that could not be undone."""
    model = workspace.model
    resting = (*model.parameters, *model.module.buffers())
    with eager(), model.without_ddp(), _traceless(model, device) as sandbox, spilling(resting):
        first_node = next_node_number()
        loss, _, outputs = run_loss(model, workspace.options, move(batch, None, copy=True))
        sandbox.end_forward()
        graph = Graph(loss)
        if reaches_back(graph, first_node):  # the backward would free it
            raise Refused(Code.EARLIER_GRAPH, "the loss uses a tensor that was computed with gradients before the call")
        graph = graph.with_leaves(lambda leaf: not sandbox.has_made(leaf))
        buffers = _buffers_of(model)
        with without_autocast(model.device):
            gradient = projector(model.module, graph)(loss)
        outcome = BatchOutcome(loss.item(), without_caches(outputs), gradient, buffers)
    return Reference(outcome, list(graph.leaves.values()), sandbox.has_rounded)


def candidate_for(workspace: Workspace, choice: BatchChoice) -> Attempt:
    """Return an attempt in the chosen way, of which neither the other ranks nor the earlier gradients get anything."""
    fast = choice.fast and replace(choice.fast, has_dropout=False)
    return Attempt(workspace, choice._replace(fast=fast), GradientRequest.constant(1.0), LocalPeers(), is_repeated=True)


def run_candidate(attempt: Attempt, device: Device, trained: Sequence[Tensor]) -> BatchOutcome:
    """Run and verify such an attempt, and undo it. It raises whatever the real attempt would."""
    model = attempt.workspace.model
    leaves = {id(leaf): leaf for leaf in (*model.parameters, *trained)}
    with _traceless(model, device) as sandbox, ExitStack() as stack:
        sandbox.end_forward()  # the attempt has backwards of its own
        for leaf in leaves.values():
            stack.callback(setattr, leaf, "grad", leaf.grad)
            leaf.grad = None
        with attempt:
            attempt.run()
            attempt.verify()
            attempt.gradient.complete()
            gradient = {key: projected(leaf.grad) for key, leaf in leaves.items() if leaf.grad is not None}
            shares = attempt.gradient.shares
            return BatchOutcome(shares.loss().item(), without_caches(shares.outputs), gradient, _buffers_of(model))


@contextmanager
def _traceless(model: Model, device: Device) -> Iterator[Sandbox]:
    sandbox = Sandbox(model.module, allows_writes=True)
    with rehearsal(model.module, device, list(model.others.values())), sandbox:
        yield sandbox


def _buffers_of(model: Model) -> list[Tensor]:
    return [buffer.detach().clone() for buffer in model.module.buffers()]
