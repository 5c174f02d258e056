"""Evaluating a program's model with a function that returns further results, many of which read the padding."""

import random
import warnings
from dataclasses import replace

import torch
from torch.nn import functional as F

import wavelet

from .program import STEPS, Program, Training, outcome_of

TOLERANCES = {torch.float64: 1e-9, torch.float32: 2e-4}
TOLERANCE_IN_16_BITS = 0.12


def _written_to_a_new_tensor(tokens, mask, _):
    result = torch.zeros(2, *tokens.shape, dtype=tokens.dtype)
    result[1] = tokens
    return result.mul_(mask[..., None]).sum((0, 2))


def _accuracy(tokens, mask, _):
    return ((tokens.argmax(-1) == 1) & mask.bool()).sum()


RESULTS = {
    "weighted mean": lambda tokens, mask, _: (tokens * mask[..., None]).sum(1) / mask.sum(1, keepdim=True),
    "maximum": lambda tokens, mask, _: tokens.masked_fill(mask[..., None] == 0, -1e4).amax(1),
    "selected tokens": lambda tokens, mask, _: tokens[mask.bool()],
    "softmax over tokens": lambda tokens, mask, _: (tokens.sum(-1) - 1e9 * (1 - mask)).softmax(1),
    "written to a new tensor": _written_to_a_new_tensor,
    "a Python number": lambda tokens, mask, _: (tokens.square() * mask[..., None]).sum().item(),
    "a NumPy array": lambda tokens, mask, _: (tokens.double() * mask[..., None]).sum(1).numpy(),
    "accuracy": _accuracy,
    "positive features": lambda tokens, mask, _: ((tokens > 0) * mask[..., None]).sum(1),
    "a factor on the unmasked mean": lambda tokens, _, factor: factor * tokens.mean(1),
    "a window": lambda tokens, mask, _: F.avg_pool1d((tokens * mask[..., None]).transpose(1, 2), 3).sum(2),
    "a branch": lambda tokens, mask, factor: (tokens if factor else tokens * mask[..., None]).std(1),
}
"""Each takes the tokens, a mask and a factor. It reads the padding once the mask is all ones and the factor is one,
which for all but the last happens without a new line of code."""
_DISCRETE = "accuracy", "positive features"


class EvaluatedFunction:
    """Returns a program's loss and one of the `RESULTS`, or appends that result to a list."""

    def __init__(self, loss, result, appends):
        self.loss, self.result, self.appends = loss, result, appends
        self.reads_padding = False
        self.kept = []

    def __call__(self, model, batch):
        text = batch["first"]
        results = {"of the loss": self.loss(model, batch)}
        if isinstance(text, dict):
            mask = text["attention_mask"].clamp(min=int(self.reads_padding))
            # Rows that keep the shape of the tokens could hold made-up values where the labels are ignored.
            further = self.result(model.first.tokens(text), mask, float(self.reads_padding))
            further = torch.as_tensor(further).flatten()[None]
            if self.appends:
                self.kept.append(further)
            else:
                results["further"] = further
        return results


def compare_evaluations(seed):
    """Assert that all results and states are the plain loop's, and return whether any batch took a fast path."""
    draw = random.Random(f"evaluation {seed}")
    program = Program.of(seed)
    program = replace(program, events={event: step for event, step in program.events.items() if event != "adversary"})
    is_exact = program.dtype == torch.float64
    name = draw.choice([name for name in RESULTS if is_exact or name not in _DISCRETE])
    late = draw.randrange(3, STEPS)
    reading_steps = draw.choice([(), range(STEPS), range(late, STEPS), [late], [late]])
    appends = draw.random() < 0.3
    grad_mode = draw.choice([torch.no_grad, torch.no_grad, torch.inference_mode])

    plain, ours = Training(program), Training(program)
    of_plain, of_ours = (EvaluatedFunction(side.loss, RESULTS[name], appends) for side in (plain, ours))
    plain.model.eval()
    tolerance = TOLERANCE_IN_16_BITS if program.has_16_bits else TOLERANCES[program.dtype]
    schedules = []
    with warnings.catch_warnings(), wavelet.Evaluator(ours.model.eval(), of_ours) as evaluator:
        warnings.simplefilter("ignore", wavelet.ScheduleWarning)  # that a feature is withdrawn; the values must hold
        for step in range(STEPS):
            for side in (plain, ours):
                side.begin_events(step)
            of_plain.reads_padding = of_ours.reads_padding = step in reading_steps
            with grad_mode():
                wanted = of_plain(plain.model, program.batch_at(step)), of_plain.kept, plain.state()
                found = evaluator(program.batch_at(step)), of_ours.kept, ours.state()
            where = f"{name}, read in {reading_steps}, at step {step} of {program}: {evaluator.schedule}"
            torch.testing.assert_close(found, wanted, rtol=tolerance, atol=tolerance, msg=f"{where}\n".__add__)
            torch.testing.assert_close(ours.loss.state(), plain.loss.state(), rtol=tolerance, atol=2e-3, msg=where)
            schedules.append(evaluator.schedule)
    return outcome_of(schedules)
