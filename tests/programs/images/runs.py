"""Comparing a program's run through a front end with that of the unmodified tool, at equal weights.

Two things excuse a difference. The value may agree with the plain loop in float64, so that torch's kernel is at fault.
Or rounding may have flipped a ReLU or a maximum: then other pixels move the difference elsewhere, whereas a fault of
the layout stays at its update.
"""

import contextlib
import traceback
import warnings
from typing import NamedTuple
from unittest import mock

import torch

import wavelet
from tests.programs.front_ends import FRONT_ENDS
from wavelet.batch import cost
from wavelet.devices.convolutional import calls

from . import late, stages
from .losses import ImageMetric, Loss
from .program import Program

TOLERANCE = 1e-3
"""Of each value's norm. Rounding stays below a tenth of this in nearly all programs."""
_NEGLIGIBLE_GRADIENT = 0.01
"""A parameter's gradient counts as at least this share of the whole. That of a bias before a norm is only rounding."""
_NUM_DATASETS = 5
"""Rounding flips something in up to one update of ten, so hardly ever in the same one for so many sets of pixels."""
_KINKED = {*stages.KINKED_ACTIVATIONS, "max pool"}


class Outcome(NamedTuple):
    """How a program has run. ``failure`` is "differs", "raises" or "crashes", and ``excuse`` says why it has none."""

    failure: str = ""
    excuse: str = ""
    details: str = ""
    warning: str = ""
    keeps_kernels: bool = False
    reason: str = ""

    @property
    def is_wrong(self):
        return bool(self.failure) and not (self.failure == "differs" and self.warning)


class Training:
    """One side of the comparison. It takes the weights of each update from the ``plain`` side, if there is one.

    Attributes:
        values: what is compared, by its name and its update. Strides and shapes are tuples, and all else is a tensor.
        floors: the least norm that a value's error is relative to.
    """

    def __init__(self, program, dataset, plain=None, dtype=torch.float32):
        torch.manual_seed(program.seed)
        self.program, self.dataset, self.plain, self.dtype = program, dataset, plain, dtype
        self.model = stages.Chain(program.network).to(dtype)
        if program.channels_last == "weights":
            self.model.to(memory_format=torch.channels_last)
        self.loss = Loss(program.objective, program.returns)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02)
        self.optimizer.register_step_post_hook(self._after_update)
        self.num_batches = len(program.sizes)
        self.weights, self.schedules = [], []
        self.values, self.floors = {}, {}

    def batches(self):
        generator = torch.Generator().manual_seed(_NUM_DATASETS * self.program.seed + self.dataset)
        return (self.program.batch_at(step, generator, self.dtype) for step in range(self.num_batches))

    def run(self, front_end, options=None):
        if front_end == "evaluation":
            return self._evaluate(is_plain=options is None)
        extras = {}
        if front_end == "lightning" and self.program.metric:
            extras["metric"] = ImageMetric(self.program.metric, _returns_contiguous_images(self.program))
        train = late.train if front_end == "optimize" else FRONT_ENDS[front_end]
        logs, self.schedules = train(self, options, **extras)
        for number, entry in enumerate(logs):
            for name, value in entry.items():
                self._note(f"{name} in log {number}", torch.as_tensor(value))
        return self

    @torch.no_grad()
    def _evaluate(self, *, is_plain):
        self.model.eval()
        with contextlib.nullcontext() if is_plain else wavelet.Evaluator(self.model, self.loss) as evaluator:
            for number, batch in enumerate(self.batches()):
                results = self.loss(self.model, batch) if is_plain else evaluator(batch)
                results = dict(results) if isinstance(results, dict) else {"loss": results}
                results |= {f"{name}.kept": getattr(layer, "kept", None) for name, layer in self.model.named_modules()}
                for name, value in results.items():
                    if value is not None:
                        self._note(f"{name} in batch {number}", value)
                self.schedules += [] if is_plain else [evaluator.schedule]
        return self

    @torch.no_grad()
    def _after_update(self, *_):
        update = len(self.weights)
        gradients = {name: weight.grad for name, weight in self.model.named_parameters() if weight.grad is not None}
        floor = _NEGLIGIBLE_GRADIENT * float(torch.nn.utils.get_total_norm(gradients.values()))
        for name, gradient in gradients.items():
            self._note(f"gradient of {name} in update {update}", gradient, floor)
        for name, buffer in self.model.named_buffers():
            self._note(f"{name} in update {update}", buffer)
        for name, module in self.model.named_modules():
            if getattr(module, "kept", None) is not None:
                self._note(f"{name}.kept in update {update}", module.kept)
        if self.plain is not None:
            for parameter, weight in zip(self.model.parameters(), self.plain.weights[update], strict=True):
                parameter.copy_(weight)
        self.weights.append([parameter.clone() for parameter in self.model.parameters()])

    def _note(self, name, tensor, floor=1e-3):
        self.values[name] = tensor.detach().to(torch.float64, copy=True)
        self.floors[name] = floor
        # The stride of a dimension of size one says nothing about the order in memory.
        strides = (stride for stride, size in zip(tensor.stride(), tensor.shape, strict=True) if size > 1)
        self.values[f"strides of {name}"] = tuple(strides)

    def differences_from(self, reference):
        """Describe each value that differs, by its name."""
        descriptions = {name: self._difference(name, reference) for name in reference.values | self.values}
        return {name: description for name, description in descriptions.items() if description}

    def _difference(self, name, reference):
        found, wanted = self.values.get(name), reference.values.get(name)
        if found is None or wanted is None:
            return "only one side has it"
        if isinstance(wanted, tuple):
            return "" if found == wanted else f"{found} for {wanted}"
        if found.shape != wanted.shape:
            return f"{found.shape} for {wanted.shape}"
        error = float((found - wanted).norm()) / max(float(wanted.norm()), reference.floors[name])
        return "" if error <= TOLERANCE else f"off by {error:.2g}"


def _returns_contiguous_images(program):
    with torch.random.fork_rng():
        side = Training(program, 0)
        return all(side.loss(side.model, batch)["images"].is_contiguous() for batch in side.batches())


@contextlib.contextmanager
def _settings_for(program):
    """Lower the thresholds so that these batches lie on both sides of them.

    A forward is large from 4 MFLOP on, which about every other single image has. A map goes to torch up to 2,000
    elements, which are one image of 7 x 7 pixels, or six of 3 x 3. More than two microbatches would only take longer.
    """
    torch.set_num_threads(program.threads)
    with (
        mock.patch.multiple(cost, MIN_WORK=1000, MAX_MICROBATCHES=2),
        mock.patch.multiple(calls, WORK_PER_ELEMENT=0.5, WORK_PER_NORMALIZED_ELEMENT=1),
    ):
        yield


def run_plain(front_end, seed):
    """Run only the unmodified tool, to see whether its process survives."""
    program = Program.of(seed)
    with _settings_for(program), warnings.catch_warnings(record=True):
        Training(program, 0).run(front_end)


def compare_through(front_end, seed):
    """Return the `Outcome` of a program, unless it ends the process."""
    program = Program.of(seed)
    with _settings_for(program), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            outcome = _compare(front_end, program)
        except Exception:
            outcome = Outcome("raises", details=traceback.format_exc(-4))
    ours = [warning for warning in caught if issubclass(warning.category, wavelet.ScheduleWarning)]
    return outcome._replace(warning=str(ours[0].message)) if ours else outcome


def _compare(front_end, program):
    schedules, differences, excuse = _compare_on(0, front_end, program)
    if program.has_any(_KINKED):
        for dataset in range(1, _NUM_DATASETS):
            if differences:
                _, repeated, _ = _compare_on(dataset, front_end, program)
                differences = {name: text for name, text in differences.items() if name in repeated}
                excuse = "rounding flips a kink"

    outcome = _outcome_of_optimize(program, schedules) if front_end == "optimize" else _outcome(program, schedules)
    if not differences:
        return outcome._replace(excuse=excuse)
    name, text = next(iter(differences.items()))
    return outcome._replace(failure="differs", details=f"{name}: {text}, and {len(differences) - 1} more values")


def _outcome(program, schedules):
    batches_per_schedule = len(program.sizes) // len(schedules)  # the Trainer reports only each update's last one
    steps = range(batches_per_schedule - 1, len(program.sizes), batches_per_schedule)
    large = [schedule for step, schedule in zip(steps, schedules, strict=True) if step in program.late_large_steps()]
    slow = [schedule for schedule in large if "fast convolutions" not in schedule.rewritten]
    return Outcome(keeps_kernels=not slow, reason=(slow or large)[0].reason)


def _outcome_of_optimize(program, kernels):
    slow = [step for step in program.late_large_steps() if "fast convolutions" not in kernels[step]]
    return Outcome(keeps_kernels=not slow, reason=f"step {slow[0]} has run no fast convolution" if slow else "")


def _compare_on(dataset, front_end, program):
    """Return the schedules, the differences that float64 confirms, and the excuse if it had to be asked."""
    # The fast dropout draws other masks by design.
    has_fast_dropout = program.has_any({"dropout", "dropout in place"})
    options = {"fast_dropout": False} if has_fast_dropout else {}
    plain = Training(program, dataset).run(front_end)
    ours = Training(program, dataset, plain).run(front_end, options)
    differences = ours.differences_from(plain)
    if not differences:
        return ours.schedules, {}, ""
    exact = Training(program, dataset, plain, torch.float64).run(front_end)
    inexact = ours.differences_from(exact)
    confirmed = {name: text for name, text in differences.items() if name in inexact or name.startswith("strides")}
    return ours.schedules, confirmed, "float64 agrees"
