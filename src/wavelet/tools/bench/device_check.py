"""Compares the engine's gradient, time and memory with the plain loop's on one device, in this process.

A *way* is the plain loop, or an engine with certain options. All ways use the same model and batches and make no
update, so that they differ only in the forward and the backward. Only the paper's rule needs an optimizer, so it gets a
copy of the model and SGD with a learning rate of zero.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import relative_error
from wavelet._utils.turns import Spread, speedups, take_turns
from wavelet.budget.plan import BudgetError
from wavelet.devices import move
from wavelet.devices.allocator import MemoryReuse
from wavelet.devices.device import autocasting
from wavelet.engine import Wavelet
from wavelet.jobs import Job
from wavelet.microbatches.independence import TOLERANCE_IN_16_BITS, TOLERANCE_ON_GPU
from wavelet.model.loss import split_result
from wavelet.tape.entry.scopes import ModelScope, leave_alone
from wavelet.tape.programs.stacks import as_long_run
from wavelet.testing import as_large_model
from wavelet.tools.report.meters import added_bytes, most_reserved, seconds_of

PLAIN, DEFAULT, ALWAYS, BUDGET = "plain loop", "default", "always skipping", "half the memory"
PROGRAMS, OVERLAPPED, PAPERS_RULE = "programs", "overlapped accumulation", "the paper's rule"
_NUM_OVERLAPPED = 4
"""The batches whose mean gradient is compared under tick-tock. An engine's first two batches do not overlap."""
_PRECISIONS = {None: "float32", torch.bfloat16: "bf16", torch.float16: "fp16"}
_FP16_LOSS_SCALE = 1024.0
"""This scale keeps small gradients from vanishing in float16, and lets gradients up to 64 stay finite."""


@dataclass(frozen=True)
class WayResult:
    """The measurements of one way. The gradient's error is relative to the plain loop's, with dropout off.

    An asynchronous rule has other gradients on purpose, so its error is None. On a GPU the allocator keeps a pool for
    each stream, so only ``reserved_bytes`` shows what a second stream costs.

    Args:
        is_right: Whether the gradient's error is within the tolerance for this precision, or was not measured.
        milliseconds: The time per batch, as the median and the range over the rounds.
        speed: The speed relative to the plain loop's in the same round.
    """

    way: str
    precision: str
    gradient_error: float | None
    is_right: bool
    milliseconds: Spread
    speed: Spread
    peak_bytes: int | None
    schedule: str
    reserved_bytes: int | None = None


class _Way:
    """The plain loop, or an engine with some options.

    With ``lifts``, the engine treats the model as large, and so skips even where it would expect no gain.
    """

    def __init__(
        self, job: Job, dtype: torch.dtype | None, engine: Wavelet | None = None, *, lifts: bool = False
    ) -> None:
        self._job, self._dtype, self.engine, self._lifts = job, dtype, engine, lifts
        self.device = next(job.model.parameters()).device
        self._scale = _FP16_LOSS_SCALE if dtype == torch.float16 else 1.0

    def backward(self, batch: Any) -> None:
        self._job.model.zero_grad()
        if self.engine is not None:
            with as_large_model() if self._lifts else nullcontext():
                self.engine.backward(batch, scale=self._scale)
            return
        with autocasting(self.device, self._dtype):
            loss = split_result(self._job.loss(self._job.model, move(batch, self.device)))[0]
        (loss * self._scale).backward()

    def gradient_error(self, batches: Sequence[Any], plain: _Way) -> float | None:
        """Return the distance from the plain loop's gradient of the first batch."""
        return relative_error(self.gradient(batches[:1]), plain.gradient(batches[:1]))

    def gradient(self, batches: Sequence[Any]) -> Tensor:
        """Run these batches with dropout off, and return what they leave in ``.grad`` as one flat tensor."""
        self._job.model.eval()
        try:
            self._run(batches)
        finally:
            self._job.model.train()
        parameters = (parameter for parameter in self._job.model.parameters() if parameter.requires_grad)
        found = (torch.zeros_like(weight) if weight.grad is None else weight.grad.to_dense() for weight in parameters)
        return torch.cat([gradient.flatten().float().cpu() for gradient in found])

    def seconds(self, batches: Sequence[Any]) -> float:
        return seconds_of(partial(self._run, batches), self.device) / len(batches)

    def peak_bytes(self, batches: Sequence[Any]) -> int | None:
        """Return the peak bytes beyond the model's own tensors; None on a CPU without the pool allocator."""
        self._job.model.zero_grad()
        return added_bytes(partial(self.seconds, batches), self.device)

    def reserved_bytes(self, batches: Sequence[Any]) -> int | None:
        """Return the most that a GPU's allocator holds beyond the model's tensors; None on a CPU."""
        self._job.model.zero_grad()
        return most_reserved(partial(self._run, batches), self.device)

    def _run(self, batches: Sequence[Any]) -> None:
        for batch in batches:
            self.backward(batch)


class _WithPrograms(_Way):
    """Programs and their CUDA graphs from the first batch on, which a real run begins later."""

    def backward(self, batch: Any) -> None:
        with as_long_run():
            super().backward(batch)


class _Overlapping(_Way):
    """Overlapped accumulation, whose batches belong to one update."""

    def gradient_error(self, batches: Sequence[Any], plain: _Way) -> float:
        """Compare on distinct batches. Copies of one batch would hide memory that the next forward has overwritten."""
        overlapped = list(islice(cycle(batches), _NUM_OVERLAPPED))
        wanted = sum(plain.gradient([batch]) for batch in overlapped) / len(overlapped)
        return relative_error(self.gradient(overlapped), torch.as_tensor(wanted))

    def _run(self, batches: Sequence[Any]) -> None:
        assert self.engine is not None
        self._job.model.zero_grad()
        self.engine.backward_many(batches, scale=self._scale / len(batches))


class _Asynchronous(_Way):
    """The paper's rule."""

    def gradient_error(self, batches: Sequence[Any], plain: _Way) -> None:
        return None

    def _run(self, batches: Sequence[Any]) -> None:
        assert self.engine is not None
        for batch in batches:
            self.engine.step(batch)
        self.engine.drain()


def check_device(job: Job, batches: Sequence[Any], rounds: int, tell: Callable[[str], object]) -> Iterator[WayResult]:
    """Yield each way's result in float32 and, on a GPU, under 16-bit autocast. ``tell`` gets progress messages."""
    is_gpu = next(job.model.parameters()).is_cuda
    for dtype in (None, _fast_half()) if is_gpu else (None,):
        precision = _PRECISIONS[dtype]
        with _ways(job, batches, dtype, tell) as ways:
            errors = {}
            for name, way in list(ways.items()):
                tell(f"Running {precision}, {name}.")
                try:
                    if (gradient_error := way.gradient_error(batches, ways[PLAIN])) is not None:
                        errors[name] = gradient_error
                    way.seconds(batches)  # a warm-up, in which a budget is measured
                except BudgetError as error:
                    tell(f"That is left out: {error}")
                    del ways[name]
            tell(f"Running {precision}, {rounds} timed rounds.")
            times = take_turns(ways, rounds, lambda name, _: ways[name].seconds(batches))
            for name, way in ways.items():
                yield WayResult(
                    name,
                    precision,
                    errors.get(name),
                    errors.get(name, 0.0) <= (TOLERANCE_IN_16_BITS if dtype else TOLERANCE_ON_GPU),
                    Spread.of([1000 * seconds for seconds in times[name]]),
                    Spread.of(speedups(times[name], over=times[PLAIN])),
                    way.peak_bytes(batches),
                    "" if way.engine is None else str(way.engine.schedule),
                    way.reserved_bytes(batches),
                )


def _fast_half() -> torch.dtype:
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16


def _with_papers_rule(job: Job, dtype: torch.dtype | None) -> Wavelet:
    model = copy.deepcopy(job.model)
    optimizer = torch.optim.SGD([parameter for parameter in model.parameters() if parameter.requires_grad], lr=0.0)
    return Wavelet(model, optimizer, job.loss, autocast=dtype, update="neighbour", microbatches=1, streams="separate")


@contextmanager
def _ways(
    job: Job, batches: Sequence[Any], dtype: torch.dtype | None, tell: Callable[[str], object]
) -> Iterator[dict[str, _Way]]:
    with ExitStack() as stack:
        # Otherwise the open engines would optimize the plain loop's calls too. Their own steps are not affected.
        stack.enter_context(closing(ModelScope(job.model, leave_alone)))

        def engine(**options: Any) -> Wavelet:
            return stack.enter_context(Wavelet(job.model, None, job.loss, autocast=dtype, **options))

        ways = {PLAIN: _Way(job, dtype), DEFAULT: _Way(job, dtype, engine())}
        if ways[PLAIN].device.type == "cuda":  # where the default does not skip
            ways[ALWAYS] = _Way(job, dtype, engine(skip=True), lifts=True)
            ways[PROGRAMS] = _WithPrograms(job, dtype, engine(skip=True), lifts=True)
            automatic = _Way(job, dtype, engine(budget="auto"))
            automatic.backward(batches[0])
            assert automatic.engine is not None
            assert automatic.engine.plan is not None
            plan, half = automatic.engine.plan, (ways[PLAIN].peak_bytes(batches) or 0) // 2
            ways[BUDGET] = _Way(job, dtype, engine(budget=plan.resting_bytes + max(half, 2**20)))
            ways[OVERLAPPED] = _Overlapping(job, dtype, engine(streams="separate"))
            try:
                ways[PAPERS_RULE] = _Asynchronous(job, dtype, stack.enter_context(_with_papers_rule(job, dtype)))
            except ValueError as error:
                tell(f"The paper's rule is left out: {error}")
        else:
            stack.callback((reuse := MemoryReuse()).stop)
            reuse.start()
        yield ways
