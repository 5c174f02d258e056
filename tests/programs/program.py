"""Composing a training program from a seed, and running it in the own loop beside the plain one, step by step."""

import random
import warnings
from dataclasses import dataclass, replace

import torch

import wavelet

from . import data, losses
from .models import Network

STEPS = 7
TOLERANCES = {torch.float64: 1e-7, torch.float32: 2e-3}
"""Of each update. The two trainings drift apart by their rounding."""
TOLERANCE_IN_16_BITS = 0.12
"""Three times the check's tolerance, since a model this small does not average its rounding errors."""
OPTIONS = [
    *[{}] * 6,
    {"audit": 1},
    {"audit": 1},
    {"skip": False},
    {"trim": False},
    {"trim": False, "skip": True},
    {"microbatches": 1, "skip": True},
    {"waves": 1, "microbatches": "auto"},
    {"waves": 3},
    {"clip_grad_norm": 0.5},
    {"budget": "600KiB"},
    {"budget": "2MiB"},
]


@dataclass
class Program:
    seed: int
    objective: object
    kinds: tuple
    dtype: torch.dtype
    options: dict
    accumulate: int
    shape: data.Shape
    drifts: dict
    events: dict
    habits: frozenset
    odd_batch: tuple
    batches_per_call: int
    has_16_bits: bool

    @classmethod
    def of(cls, seed):
        draw = random.Random(seed)
        objective = draw.choice(list(losses.OBJECTIVES))
        options = draw.choice(OPTIONS)
        known = [*losses.OF_FEATURES, *losses.OF_LOSS, *losses.OF_MODEL]
        known.remove(losses.SWAP)  # which is not drawn, so that the seeds in the tests keep their programs
        swap = {losses.SWAP: seed // 8 % STEPS} if seed % 8 == 7 else {}
        if options.get("audit") == 1:
            known += [losses.SILENT] * 10
        may_split = "budget" in options or options.get("microbatches") == "auto"
        habits = [*losses.EDITS, *(() if may_split else losses.SIDE_EFFECTS)]
        dtype = draw.choice(list(TOLERANCES))
        has_16_bits = dtype == torch.float32 and draw.random() < 0.3
        if has_16_bits:
            known = [event for event in known if event not in losses.UNSTABLE]
        shape = data.first_shape(draw, is_even=draw.random() < (0.5 if has_16_bits else 0.05))
        if shape.padding == "even" and draw.random() < 0.5:
            options = {**options, "skip": False}
        drifts = draw.sample(list(data.DRIFTS), draw.randint(0, 2)) + ["uneven"] * (shape.padding == "even")
        program = cls(
            seed,
            objective,
            kinds=draw.choice(losses.OBJECTIVES[objective]),
            dtype=dtype,
            options=options,
            accumulate=1 if "clip_grad_norm" in options else draw.choice([1, 1, 2]),
            shape=shape,
            drifts={drift: draw.randrange(1, STEPS) for drift in drifts},
            events={event: draw.randrange(STEPS) for event in draw.sample(known, draw.randint(0, 2))} | swap,
            habits=frozenset(draw.sample(habits, draw.choice([0, 0, 1, 2]))),
            odd_batch=(draw.choice(list(data.ODDITIES)), draw.randrange(2, 2 * STEPS)),  # many programs end before it
            batches_per_call=draw.choice([1, 1, 1, 1, 2, 3]),
            has_16_bits=has_16_bits,
        )
        if may_split:
            program.events = {event: step for event, step in program.events.items() if event in losses.IN_CONTRACT}
        return program

    def batch_at(self, step):
        shape = self.shape
        for drift, first_step in self.drifts.items():
            if step >= first_step:
                shape = data.DRIFTS[drift](shape)
        oddity, odd_step = self.odd_batch
        if step == odd_step:
            shape = data.ODDITIES[oddity](shape)
        return data.batch_of(shape, self.kinds, torch.Generator().manual_seed(STEPS * self.seed + step), self.dtype)


class Training:
    """One side of the comparison."""

    def __init__(self, program):
        torch.manual_seed(program.seed)
        self.program = program
        self.model = Network(random.Random(-program.seed), program.kinds).to(program.dtype)
        if program.shape.padding == "even" and program.seed % 3 and program.kinds[0] == "text":
            self.model.first.pooling = "divided by the width"
        if losses.SWAP in program.events:
            self.model.head.factor = self.model.vocabulary.factor = 1.0
        self.loss = losses.Loss(
            self.model, program.objective, losses.SILENT in program.events, program.habits, program.has_16_bits
        )
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)

    def begin_events(self, step):
        for event, first_step in self.program.events.items():
            if step == first_step:
                self.loss.begin(event, self.model)

    def begin_events_within(self, steps):
        """Events of the loss begin between two batches of the call, and those of the model before it."""
        for event, first_step in self.program.events.items():
            if first_step in steps and event in losses.OF_MODEL:
                self.loss.begin(event, self.model)
            elif first_step in steps:
                self.loss.countdowns[event] = steps.index(first_step)

    def add_gradient(self, step, weight, divisor):
        """Add a batch's share of the gradient, and return its loss.

        As in ``engine.step``, a backward inside the loss is weighted too, and a gradient hook sees the weight but not
        the divisor.
        """
        parameters = list(self.model.parameters())
        earlier = [parameter.grad for parameter in parameters]
        self.model.zero_grad()
        result = self.loss(self.model, self.program.batch_at(step))
        loss = result["loss"] if isinstance(result, dict) else result
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad *= weight
        (weight * loss).backward()
        for parameter, gradient in zip(parameters, earlier, strict=True):
            if parameter.grad is None:
                parameter.grad = gradient
            else:
                parameter.grad = parameter.grad / divisor + (0 if gradient is None else gradient)
        return loss.item()

    def update_if_due(self, step):
        if (step + 1) % self.program.accumulate == 0:
            if max_norm := self.program.options.get("clip_grad_norm"):
                torch.nn.utils.clip_grad_norm_(self.model.parameters(), max_norm)
            self.optimizer.step()
            self.optimizer.zero_grad()

    def state(self):
        """All weights, buffers and gradients as one vector."""
        gradients = (0 * each if each.grad is None else each.grad for each in self.model.parameters())
        tensors = (*self.model.state_dict().values(), *self.loss.teacher.state_dict().values(), *gradients)
        return torch.cat([tensor.detach().flatten().double() for tensor in tensors])


def compare(seed):
    """Assert that all steps and the final state are the plain loop's, and return how the program ran.

    That is "overlapped" if any whole batches did, "fast" if any step took another fast path, "refused" if the budget
    was too small, and otherwise "plain".
    """
    program = Program.of(seed)
    if program.batches_per_call > 1 and "budget" not in program.options:
        return compare_many(program)
    plain, ours = Training(program), Training(program)
    tolerance = TOLERANCES[program.dtype]
    outcome = "plain"
    with warnings.catch_warnings(), wavelet.Wavelet(ours.model, ours.optimizer, ours.loss, **program.options) as engine:
        warnings.simplefilter("ignore", wavelet.ScheduleWarning)  # that a feature is withdrawn; the values must hold
        for step in range(STEPS):
            for side in (plain, ours):
                side.begin_events(step)
            plain_before, ours_before = plain.state(), ours.state()
            wanted = plain.loss(plain.model, program.batch_at(step))
            wanted = wanted if isinstance(wanted, dict) else {"loss": wanted}
            wanted["loss"].backward()
            plain.update_if_due(step)
            try:
                if program.accumulate == 1:
                    found = engine.step(program.batch_at(step))
                else:
                    found = engine.backward(program.batch_at(step))
                    ours.update_if_due(step)
            except wavelet.BudgetError:
                assert torch.equal(ours.state(), ours_before), program
                return "refused"

            where = f"step {step} of {program}: {engine.schedule}"
            change = plain.state() - plain_before
            rounding = torch.finfo(program.dtype).eps * plain_before.norm()
            assert (ours.state() - ours_before - change).norm() <= tolerance * change.norm() + rounding, where
            assert abs(found.loss - wanted["loss"].item()) <= tolerance * max(1, wanted["loss"].item()), where
            if "logits" in wanted:
                assert (found.outputs["logits"] - wanted["logits"]).norm() <= tolerance * wanted["logits"].norm(), where
            torch.testing.assert_close(ours.loss.state(), plain.loss.state(), rtol=2e-3, atol=2e-3, msg=where)
            if is_fast(engine.schedule):
                outcome = "fast"
    assert (ours.state() - plain.state()).norm() <= tolerance * plain.state().norm(), program
    return outcome


def compare_many(program):
    """Do the same for a program that gives the engine all batches of an update in one call."""
    count, is_step = program.batches_per_call, program.accumulate == 1
    options = {**program.options, "accumulate": count if is_step else 1}
    if program.seed % 2:  # or a convolutional network would not overlap its batches
        options = {"microbatches": 1, "skip": True} | options
    program = replace(program, accumulate=count, options=options)
    plain, ours = Training(program), Training(program)
    tolerance = TOLERANCES[program.dtype]
    schedules = []
    with warnings.catch_warnings(), wavelet.Wavelet(ours.model, ours.optimizer, ours.loss, **options) as engine:
        warnings.simplefilter("ignore", wavelet.ScheduleWarning)
        for first in range(0, STEPS, count):
            steps = range(first, first + count)
            for side in (plain, ours):
                side.begin_events_within(steps)
            plain_before, ours_before = plain.state(), ours.state()
            sizes = [len(program.batch_at(step)["classes"]) for step in steps]
            weights = [size / sizes[0] if is_step else 1.0 for size in sizes]
            divisor = sum(weights) if is_step else 1.0
            wanted = [plain.add_gradient(step, weight, divisor) for step, weight in zip(steps, weights, strict=True)]
            plain.update_if_due(steps[-1])
            if is_step:
                found = engine.step_many(list(map(program.batch_at, steps)))
            else:
                found = engine.backward_many(list(map(program.batch_at, steps)))
                ours.update_if_due(steps[-1])

            where = f"steps {steps} of {program}: {engine.schedule}"
            change = plain.state() - plain_before
            rounding = torch.finfo(program.dtype).eps * plain_before.norm()
            assert (ours.state() - ours_before - change).norm() <= tolerance * change.norm() + rounding, where
            for step, loss in zip(found, wanted, strict=True):
                assert abs(step.loss - loss) <= tolerance * max(1, loss), where
            torch.testing.assert_close(ours.loss.state(), plain.loss.state(), rtol=2e-3, atol=2e-3, msg=where)
            schedules.append(engine.schedule)
    return outcome_of(schedules)


def outcome_of(schedules):
    if any(schedule.batches > 1 for schedule in schedules):
        return "overlapped"
    return "fast" if any(map(is_fast, schedules)) else "plain"


def is_fast(schedule):
    return schedule.microbatches > 1 or schedule.computed < 1 or bool(schedule.rewritten) or schedule.waves > 1
