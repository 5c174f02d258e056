"""Comparing a whole run through a front end with that of the unmodified tool."""

import warnings
from typing import NamedTuple

import pytest
import torch

import wavelet

from .evaluations import compare_evaluations
from .front_ends import FRONT_ENDS
from .optimized import compare_optimized
from .program import STEPS, TOLERANCE_IN_16_BITS, TOLERANCES, Program, Training, compare, outcome_of


class Update(NamedTuple):
    """What an update has used and left."""

    gradient: torch.Tensor
    statistics: torch.Tensor
    state: torch.Tensor
    weights: list


class RecordedTraining(Training):
    """It takes the weights of each update from the ``plain`` side, if there is one, so that rounding cannot add up."""

    def __init__(self, program, plain=None):
        super().__init__(program)
        self.plain, self.updates = plain, []
        self.num_batches = STEPS - STEPS % program.accumulate
        self.optimizer.register_step_post_hook(self._after_update)
        self._begin_update()

    def batches(self):
        return map(self.program.batch_at, range(self.num_batches))

    def _begin_update(self):
        first = len(self.updates) * self.program.accumulate
        for step in range(first, first + self.program.accumulate):
            self.begin_events(step)

    @torch.no_grad()
    def _after_update(self, *_):
        parameters = list(self.model.parameters())
        gradient = _vector(0 * each if each.grad is None else each.grad for each in parameters)
        statistics = _vector((*self.model.buffers(), *self.loss.teacher.state_dict().values()))
        if self.plain is not None:
            for parameter, weight in zip(parameters, self.plain.updates[len(self.updates)].weights, strict=True):
                parameter.copy_(weight)
        self.updates.append(Update(gradient, statistics, self.loss.state(), [each.clone() for each in parameters]))
        self._begin_update()


def _vector(tensors):
    return torch.cat([tensor.flatten().double() for tensor in tensors])


def compare_through(front_end, seed):
    """Assert that all gradients, logged values and states are the tool's own, and return what `compare` does."""
    if front_end == "evaluation":
        return compare_evaluations(seed)
    if front_end == "optimize":
        return compare_optimized(seed)
    program = Program.of(seed)
    if front_end == "own_loop" and not program.has_16_bits:  # which also covers ``step`` and ``backward_many``
        return compare(seed)
    train = FRONT_ENDS[front_end]
    options = {name: value for name, value in program.options.items() if name != "clip_grad_norm"}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that a feature is withdrawn; the values must hold
        plain = RecordedTraining(program)
        wanted_logs, _ = train(plain, None)
        ours = RecordedTraining(program, plain)
        try:
            logs, schedules = train(ours, options)
        except wavelet.BudgetError:
            return "refused"

    if front_end == "launcher" and "budget" not in options:
        assert len(ours.loss.calls) == len(plain.loss.calls), program
    tolerance = TOLERANCE_IN_16_BITS if program.has_16_bits else TOLERANCES[program.dtype]
    of_values = max(tolerance, 2e-3)  # the tools log in float32
    assert len(ours.updates) == ours.num_batches // program.accumulate
    for number, (found, wanted) in enumerate(zip(ours.updates, plain.updates, strict=True)):
        where = f"update {number} of {program} through {front_end}: {schedules[: (number + 1) * program.accumulate]}"
        error = (found.gradient - wanted.gradient).norm() / wanted.gradient.norm().clamp(min=1e-6)
        assert error <= tolerance, f"the gradient is off by {error:.2g} in {where}"
        assert (found.statistics - wanted.statistics).norm() <= tolerance * wanted.statistics.norm(), where
        torch.testing.assert_close(found.state, wanted.state, rtol=of_values, atol=2e-3, msg=f"the state in {where}")
    assert len(logs) == len(wanted_logs), program
    for found, wanted in zip(logs, wanted_logs, strict=True):
        assert found == pytest.approx(wanted, rel=of_values, abs=1e-4), f"{found} for {wanted} in {program}"
    return outcome_of(schedules)
