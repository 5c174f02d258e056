"""Evaluating a program's model with a function that returns further results, many of which read the padding."""

import random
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


def _distances(tokens, mask):
    """An outlier is never the nearest token, and a copy of a real one only ties with it."""
    return tokens.norm(dim=-1) + 1e4 * (1 - mask)


def _best_cosine(tokens, mask, _):
    cosines = F.normalize(tokens, dim=-1) @ F.normalize(tokens[:, :2].flip(0), dim=-1).mT
    return cosines.masked_fill(mask[..., None] == 0, -2).amax(1)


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
    "best cosine": _best_cosine,
    "nearest token": lambda tokens, mask, _: _distances(tokens, mask).amin(1),
    "nearest so far": lambda tokens, mask, _: _distances(tokens, mask).cummin(1).values[:, -1],
    "pooled nearness": lambda tokens, mask, _: F.adaptive_max_pool1d(-_distances(tokens, mask), 1),
    "sorted distances": lambda tokens, mask, _: _distances(tokens, mask).sort(1).values[:, 0],
    "hinge": lambda tokens, mask, _: (_distances(tokens, mask).amin() + 0.1 - _distances(tokens, mask)).relu().sum(1),
}
"""Each takes the tokens, a mask and a factor. It reads the padding once the mask is all ones and the factor is one,
which for all but "a branch" happens without a new line of code."""
_DISCRETE = "accuracy", "positive features"
HEADS = {
    "window head": lambda tokens: F.avg_pool1d(tokens.mT, 3, 1, 1).mT,
    "rolling head": lambda tokens: tokens.roll(-1, 1),
    "flipping head": lambda tokens: tokens.flip(1),
    "attending head": lambda tokens: (tokens @ tokens.mT / 8).softmax(-1) @ tokens,
    "averaging head": lambda tokens: tokens.mean(1, keepdim=True),
}
"""Each mixes the positions of masked tokens. Its result is added to the tokens, and keeps their shape."""


def _by_assignment(layer, weight, tokens):
    own, layer.weight.data = layer.weight.data, weight
    scores = layer(tokens)
    layer.weight.data = own
    return scores


def _by_copy(layer, weight, tokens):
    own = layer.weight.data.clone()
    layer.weight.data.copy_(weight)
    scores = layer(tokens)
    layer.weight.data.copy_(own)
    return scores


def _by_swap_tensors(layer, weight, tokens):
    used = layer.weight.detach().clone()
    torch.utils.swap_tensors(used, weight)
    scores = F.linear(tokens, used)
    torch.utils.swap_tensors(used, weight)
    return scores


SWAPS = {
    "assigned weights": _by_assignment,
    "copied weights": _by_copy,
    "swapped tensors": _by_swap_tensors,
    "functional call": lambda layer, weight, tokens: torch.func.functional_call(layer, {"weight": weight}, tokens),
}
"""Each runs a layer with another weight, which equals the layer's own while the factor is zero."""


def _further_result(name, model, text, factor):
    tokens, mask = model.first.tokens(text), text["attention_mask"].clamp(min=int(factor))
    if name in HEADS:
        return tokens + HEADS[name](tokens * mask[..., None])
    if name in SWAPS:
        scores = SWAPS[name](model.vocabulary, (1 - 2 * factor) * model.vocabulary.weight, tokens)
        return F.cross_entropy(scores.flatten(0, 1), text["labels"].flatten(), reduction="sum")
    return torch.as_tensor(RESULTS[name](tokens, mask, factor)).flatten()[None]


def _batch_at(program, step, name):
    """For one of the `HEADS`, the padded texts have no labels even at their real tokens."""
    batch = program.batch_at(step)
    if name in HEADS and isinstance(text := batch["first"], dict):
        text["labels"] = text["labels"].masked_fill((text["attention_mask"] == 0).any(1, keepdim=True), -100)
    return batch


class EvaluatedFunction:
    """Returns a program's loss and the further result with some name, or appends that result to a list."""

    def __init__(self, loss, name, appends):
        self.loss, self.name, self.appends = loss, name, appends
        self.reads_padding = False
        self.kept = []

    def __call__(self, model, batch):
        text = batch["first"]
        results = {"of the loss": self.loss(model, batch)}
        if isinstance(text, dict):
            further = _further_result(self.name, model, text, float(self.reads_padding))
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
    name = draw.choice([name for name in (*RESULTS, *HEADS, *SWAPS) if is_exact or name not in _DISCRETE])
    late = draw.randrange(3, STEPS)
    reading_steps = draw.choice([(), range(STEPS), range(late, STEPS), [late], [late]])
    appends = draw.random() < 0.3 and name not in HEADS
    grad_mode = draw.choice([torch.no_grad, torch.no_grad, torch.inference_mode])

    plain, ours = (Training(program) for _ in range(2))
    of_plain, of_ours = (EvaluatedFunction(side.loss, name, appends) for side in (plain, ours))
    plain.model.eval()
    tolerance = TOLERANCE_IN_16_BITS if program.has_16_bits else TOLERANCES[program.dtype]
    may_lack_labels = name in HEADS  # a mean over none is NaN
    schedules = []
    with wavelet.Evaluator(ours.model.eval(), of_ours) as evaluator:
        for step in range(STEPS):
            for side in (plain, ours):
                side.begin_events(step)
            of_plain.reads_padding = of_ours.reads_padding = step in reading_steps
            with grad_mode():
                plain_batch, our_batch = (_batch_at(program, step, name) for _ in range(2))
                plain_results = of_plain(plain.model, plain_batch)
                our_results = evaluator(our_batch)
                wanted = plain_results, of_plain.kept, plain.state(), plain_batch
                found = our_results, of_ours.kept, ours.state(), our_batch
            where = f"{name}, read in {reading_steps}, at step {step} of {program}: {evaluator.schedule}"
            torch.testing.assert_close(
                found, wanted, rtol=tolerance, atol=tolerance, equal_nan=may_lack_labels, msg=f"{where}\n".__add__
            )
            torch.testing.assert_close(
                ours.loss.state(), plain.loss.state(), rtol=tolerance, atol=2e-3, equal_nan=may_lack_labels, msg=where
            )
            assert len(ours.loss.calls) == step + 1, where
            schedules.append(evaluator.schedule)
    return outcome_of(schedules)
