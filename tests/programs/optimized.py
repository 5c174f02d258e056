"""Runs a program in a plain loop with `wavelet.optimize`, beside the same loop without it, step by step."""

import random

import torch

import wavelet
from wavelet.tape.errors import LazyTensorError

from .late_changes import LateChanges, scale_the_gradient
from .program import STEPS, TOLERANCE_IN_16_BITS, TOLERANCES, Program, Training

OPTIONS = [*[{}] * 6, {"audit": 1}, {"audit": 2}, {"fast_attention": False}, {"chunk_loss": False, "skip": True}]


class Loop(Training):
    """One side of the comparison, whose loss also changes how it uses single tokens."""

    def __init__(self, program, options=None):
        super().__init__(program)
        self.changes = LateChanges(program.seed, STEPS, self.model.first)
        if options is not None:
            wavelet.optimize(self.model, **options)
            if program.seed % 2:
                wavelet.optimize(self.loss.teacher, **options)

    def run_step(self, step):
        """Return all that the step computes, by name."""
        self.begin_events(step)
        result = self.loss(self.model, self.program.batch_at(step))
        result = result if isinstance(result, dict) else {"loss": result}
        loss = result["loss"] + self.changes.take_term()
        loss.backward()
        parameters = list(self.model.parameters())
        gradients = [parameter.grad.clone() for parameter in parameters if parameter.grad is not None]
        has_gradient = torch.tensor([parameter.grad is not None for parameter in parameters])
        self.update_if_due(step)
        self.changes.end_step()
        return {
            "the loss": _vector([loss]),
            "the logits": _vector([result.get("logits", torch.zeros(1))]),
            "the set of trained weights": _vector([has_gradient]),
            "the gradient": _vector(gradients),
            "the statistics": _vector([*self.model.buffers(), *self.loss.teacher.state_dict().values()]),
            "the state of the loss": self.loss.state(),
            "the logged values": _vector([torch.zeros(1), *self.changes.logged]),
        }

    def may_be_refused_with(self, error):
        """Whether this step does the one thing for which no replay can give torch's gradient."""
        hooks_used_tokens = scale_the_gradient in self.changes.current[1:]
        return "a hook that was added" in str(error) and hooks_used_tokens


def _vector(tensors):
    return torch.cat([tensor.detach().flatten().double() for tensor in tensors])


def compare_optimized(seed):
    """Assert that each step is the plain loop's, and return how the program ran.

    That is "skipped" if its linear layers multiplied less than the plain loop's, with " and replayed" if a tape was
    replayed too. Otherwise it is "replayed" or "whole", or "no text" for a program that has no padding to skip. A
    program that ends in the documented error is "refused".
    """
    program = Program.of(seed)
    plain, ours = Loop(program), Loop(program, random.Random(f"options {seed}").choice(OPTIONS))
    tolerance = TOLERANCE_IN_16_BITS if program.has_16_bits else TOLERANCES[program.dtype]
    for step in range(STEPS):
        wanted = plain.run_step(step)
        try:
            found = ours.run_step(step)
        except LazyTensorError as error:
            assert ours.may_be_refused_with(error), f"{error} in step {step} of {program} with {ours.changes}"
            return "refused"
        for name, values in wanted.items():
            where = f"{name} in step {step} of {program} with {ours.changes}"
            assert found[name].shape == values.shape, where
            error = (found[name] - values).norm() / values.norm().clamp(min=1e-6)
            assert error <= tolerance, f"an error of {error:.2g} in {where}"
        with torch.no_grad():  # so that rounding cannot add up
            for parameter, weight in zip(ours.model.parameters(), plain.model.parameters(), strict=True):
                parameter.copy_(weight)
    if "text" not in program.kinds:
        return "no text"
    savings = wavelet.savings(ours.model)
    if savings.computed < 1:
        return "skipped and replayed" if savings.replays else "skipped"
    return "replayed" if savings.replays else "whole"
