"""Compares the plain loop that an audit runs, in its sandbox and with its temporary file, with a real one."""

import copy
from unittest import mock

import wavelet
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit import runs, spilling
from wavelet.engine.runner.audit.outcome import BatchOutcome, differences, kept


def reference_error(model, loss, batch):
    """Return the largest relative error in the loss, the gradient and the buffers, with every activation spilled.

    The audit restores the random state, so the real run after it draws the same numbers. Dropout must be off.
    """
    with mock.patch.object(spilling, "MIN_SPILLED_BYTES", 0), wavelet.Wavelet(model, None, loss) as engine:
        workspace = engine.runtime._runner.workspace
        workspace.model.refresh()
        reference = runs.run_plainly(workspace, batch, GradientRequest.constant(1.0))
    value = loss(model, copy.deepcopy(batch))
    value.backward()
    gradient = runs.projection_of(list(model.parameters()))
    real = BatchOutcome(value.item(), {}, gradient, kept(model.buffers(), None), state={}, attributes=None)
    return max(differences(model, reference.outcome, real, paddings=()).values())
