"""The two trials that overlapping needs: counting the work of a batch, and auditing a pair of batches.

Each batch has its own audits, which compare its features with the plain loop. So this audit tests only the overlap: the
same two batches run once in sequence, with autograd's own accumulation, and once overlapped. Both runs have the same
numbers of threads, or their rounding would differ, which a deep BatchNorm network magnifies.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from wavelet.batch.cost import Cost
from wavelet.decisions.refusal import Code, Feature, Refused, Scope
from wavelet.devices import move
from wavelet.devices.streams import Streams
from wavelet.engine.runner.attempts.attempt import Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit.outcome import BatchOutcome, differences, kept
from wavelet.engine.runner.audit.runs import buffers_of, projection_of, traceless
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.interface import Rerun
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.ranks.correction import LocalPeers
from wavelet.engine.synchronous.overlap.batches import ChosenBatch, OverlappedBatches
from wavelet.safety.checks.sandbox import DroppedActivations
from wavelet.waves.schedules import Schedule


def measure_cost(workspace: Workspace, context: BatchContext) -> Cost:
    """Count the work of a forward, which keeps no activations and leaves no trace."""
    model = workspace.model
    dropped = DroppedActivations(model.module)
    try:
        with traceless(workspace, model.others.values()) as (sandbox, _), dropped:
            run_loss(model, workspace.options, move(context.batch, None, copy=True))
    except Refused as error:
        # A loss that calls autograd, as for a gradient penalty, has done most of its work by then.
        if error.refusal.code is not Code.OWN_BACKWARD:
            raise
    return sandbox.cost(context.elements, dropped.bytes)


def audit_pair(
    workspace: Workspace, streams: Streams, pair: Sequence[ChosenBatch], schedule: Schedule, tolerance: float
) -> None:
    """Raise `Refused` unless two batches give the same results under ``schedule`` as they do in sequence.

    Args:
        streams: The CUDA streams of the overlapped run. They do nothing on a CPU.
        tolerance: The largest error that a result may have, relative to its size.
    """
    in_turn = (action._replace(wave=None, after=()) for action in schedule.actions if action.kind != "weights")
    wanted = _outcomes(workspace, Streams(), pair, replace(schedule, waves=1, actions=tuple(in_turn)))
    if not all(outcome.is_finite for outcome in wanted):
        text = "they could not be audited, as the loss or its gradient is not finite"
        raise Refused(Code.NOT_AUDITED, text, Feature.OVERLAP, Scope.UNTIL_RETRY)
    found = _outcomes(workspace, streams, pair, schedule)
    for ours, plain in zip(found, wanted, strict=True):
        errors = differences(workspace.model.module, ours, plain, ())
        name = max(errors, key=errors.__getitem__)
        if errors[name] > tolerance:
            text = f"an audit has found that to change the {name} by {errors[name]:.2g} of its size"
            raise Refused(Code.DIFFERENT_RESULT, text, Feature.OVERLAP, Scope.FOREVER)


def _outcomes(
    workspace: Workspace, streams: Streams, pair: Sequence[ChosenBatch], schedule: Schedule
) -> list[BatchOutcome]:
    """Return the gradient and the buffers after both batches, and then the loss of each."""
    model = workspace.model
    trials = [
        ChosenBatch(
            choice.for_rerun(Rerun())._replace(program=None),
            GradientRequest.constant(request.estimate or 1.0, request.multiplier),
            LocalPeers(),
        )
        for choice, request, _ in pair
    ]
    work = OverlappedBatches(workspace, streams, trials, direct=schedule.waves > 1)
    # The attempts watch the calls of modules themselves, and there can be only one watcher.
    with traceless(workspace, model.others.values(), watches=False) as (sandbox, _), work:
        sandbox.end_forward()
        sandbox.ignore_gradients_of(model.parameters)
        work.run(schedule)
        if work.failure is not None:
            raise work.failure
        buffers = (buffer if buffer.is_floating_point() else _as_floating(buffer) for buffer in buffers_of(model))
        # Compare only parameters. Each forward may create other leaves, which have no counterpart in the other run.
        combined = BatchOutcome(0.0, {}, projection_of(model.parameters), kept(buffers, None), {}, None)
        losses = (attempt.gradient.shares.loss().item() for attempt in work.attempts)
        return [combined, *(BatchOutcome(loss, {}, {}, (), {}, None) for loss in losses)]


def _as_floating(buffer: Tensor) -> Tensor:
    """Cast an integer buffer so that `differences` compares it. Both runs have the same forwards, so it must match."""
    return buffer if buffer.is_complex() else buffer.double()
