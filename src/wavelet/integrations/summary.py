"""The summary that the launcher prints at exit: what was saved, and why not more. It makes no claim about speed."""

from __future__ import annotations

import atexit
import os
import re
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the launcher imports this file before the script imports torch
    from wavelet.exact_waves.counts import WaveCounts
    from wavelet.integrations.updates.counts import UpdateCounts
    from wavelet.tape.savings import Savings
    from wavelet.waves.schedules import Schedule

NUMBER = re.compile(r"\d[\d.,]*(e[+-]?\d+)?")
"""Reasons that differ only in their numbers count as one."""
_MAX_REASONS = 2
"""How many reasons of an engine are printed, so that the summary stays a few lines long."""
_MIN_WAITING = 0.2
"""The share of its time for which a rank must wait before the waves are suggested. They cost a few percent."""
_MIN_WASTEFUL_SHARE = 1.01
"""The share of the plain loop's multiplications from which an evaluation is worth turning off."""
_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "NODE_RANK")
"""The environment variables in which torchrun and Lightning give the rank. At exit the process group may be gone."""
_NO_MODEL = (
    "Wavelet: the launcher has found no model to optimize in this process. It leaves compiled code alone, and models "
    "for which the script calls Wavelet itself. If the script trains in processes that it starts, put wavelet run into "
    "their command, or call wavelet.patch() there."
)
_OF_TRAINER = "The trainer's model"
_EVALUATION_LOSES = "  Replays have cost more than was saved. With --no-fast-evaluation, torch evaluates alone."


class _EngineBatches:
    """The batches that a trainer has given to an engine, as it does under a budget."""

    def __init__(self) -> None:
        self._num_optimized = 0
        self._optimizations: Counter[str] = Counter()
        self._reasons: Counter[str] = Counter()  # why batches ran plainly, with the numbers removed
        self._wordings: dict[str, str] = {}  # the latest full text of each reason

    def count(self, schedule: Schedule) -> None:
        if optimizations := _optimizations_of(schedule):
            self._num_optimized += 1
            self._optimizations.update(optimizations)
        else:
            reason = NUMBER.sub("", schedule.reason)
            self._reasons[reason] += 1
            self._wordings[reason] = schedule.reason or "no optimization found anything to do"

    def lines(self) -> Iterator[str]:
        if num_batches := self._num_optimized + self._reasons.total():
            used = ", ".join(f"{name} in {count:,}" for name, count in self._optimizations.most_common())
            counted = f"Wavelet: optimized {self._num_optimized:,} of {num_batches:,} training batches"
            yield f"{counted}: {used}." if used else f"{counted}."
        reasons = self._reasons.most_common()
        for reason, count in reasons[:_MAX_REASONS]:
            yield f"  {count:,} ran plainly: {self._wordings[reason]}."
        if num_others := sum(count for _, count in reasons[_MAX_REASONS:]):
            yield f"  {num_others:,} ran plainly for other reasons."


class ExitSummary:
    """Collects the counts of the process while a launcher's patch is in force."""

    def __init__(self) -> None:
        self._batches = _EngineBatches()
        self._watched: dict[str, list[Mapping[str, Savings]]] = defaultdict(list)  # by activity; they still grow
        self._evaluated: Savings | None = None  # the sum of the batches that trainers have evaluated
        self._waves: list[WaveCounts | UpdateCounts] = []
        self._waiting = 0.0
        self._num_patches = 0
        self._process: int | None = None  # the id of the process that reports, unlike its forks
        self._is_first_rank = True
        self.failure: BaseException | None = None
        self.is_left_to_children = False  # which have the launcher, and print their own summary

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Surround the life of a patch."""
        if self._process is None:
            atexit.register(self.report)
        self._process = os.getpid()
        self._num_patches += 1
        try:
            yield
        finally:
            self._num_patches -= 1

    def watch(self, *, training: Mapping[str, Savings], evaluation: Mapping[str, Savings]) -> None:
        """Report these counts, by the names of their models, as they will be at the end."""
        self._is_first_rank = is_first_rank()
        self._watched["training"].append(training)
        self._watched["evaluation"].append(evaluation)

    def watch_waves(self, counts: WaveCounts | UpdateCounts) -> None:
        """Report these counts as they will be at the end."""
        self._waves.append(counts)

    def note_waiting(self, share: float) -> None:
        """Note the share of its time for which this rank has so far waited for plain DDP's all-reduce."""
        self._waiting = share

    def add_evaluation(self, savings: Savings) -> None:
        """Count a batch that a trainer has evaluated with Wavelet."""
        if self._num_patches:
            self._evaluated = savings if self._evaluated is None else self._evaluated + savings

    def count(self, schedule: Schedule) -> None:
        """Count a batch that a trainer's engine has run."""
        if self._num_patches:
            self._is_first_rank = is_first_rank()
            self._batches.count(schedule)

    def note_failure(self, error: BaseException) -> None:
        """Note that the script has ended with an error, and so may not have reached its model."""
        self.failure = error

    def report(self) -> None:
        """Print the summary to standard error on the first rank, and start counting anew."""
        lines = list(self._lines())
        self._batches, self._watched, self._evaluated = _EngineBatches(), defaultdict(list), None
        self._waves, self._waiting = [], 0.0
        if not lines and self._num_patches and self.failure is None and not (_is_worker() or self.is_left_to_children):
            lines = [_NO_MODEL]
        has_other_rank = any(os.environ.get(name, "0") not in ("0", "-1") for name in _RANK_VARIABLES)
        is_main = self._process == os.getpid() and self._is_first_rank and not has_other_rank
        if lines and is_main and sys.stderr:
            with suppress(OSError, ValueError):  # the script may have closed the stream
                print(*lines, sep="\n", file=sys.stderr)

    def _lines(self) -> Iterator[str]:
        yield from self._batches.lines()
        training, evaluation = _by_model(self._watched["training"]), _by_model(self._watched["evaluation"])
        if self._evaluated is not None:
            names = training.keys() | evaluation.keys()
            evaluation = _by_model([evaluation, {names.pop() if len(names) == 1 else _OF_TRAINER: self._evaluated}])
        has_names = len(training.keys() | evaluation.keys()) > 1
        for activity, models in ("training", training), ("evaluation", evaluation):
            if models:
                yield f"Wavelet, in {activity}:"
            for name, savings in models.items():
                if has_names:
                    yield f"  {name}:"
                yield textwrap.indent(str(savings), "    " if has_names else "  ")
        if any(savings.computed >= _MIN_WASTEFUL_SHARE for savings in evaluation.values()):
            yield _EVALUATION_LOSES
        yield from map(str, self._waves)
        if self._waiting >= _MIN_WAITING:
            yield (
                f"Wavelet: this rank has waited for the all-reduce for about {min(self._waiting, 1):.0%} of its time. "
                "Try wavelet run --waves, which overlaps that wait with the next forward."
            )


SUMMARY = ExitSummary()


def _by_model(watched: list[Mapping[str, Savings]]) -> dict[str, Savings]:
    """Sum the counts of all patches for each model that has been called."""
    totals: dict[str, Savings] = {}
    for counts in watched:
        for name, savings in list(counts.items()):
            if savings.forwards or savings.unoptimized:
                totals[name] = totals[name] + savings if name in totals else savings
    return totals


def is_first_rank() -> bool:
    """Whether this process is rank 0 or has no process group. It does not import torch."""
    dist = sys.modules.get("torch.distributed")
    return dist is None or not (dist.is_available() and dist.is_initialized()) or dist.get_rank() == 0


def _is_worker() -> bool:
    """Whether this is a child process, such as a spawned loader worker that reruns the script's ``wavelet.patch()``."""
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


def _optimizations_of(schedule: Schedule) -> list[str]:
    is_used = {
        "skipping": schedule.computed != 1,
        "trimming": schedule.kept < 1,
        "microbatches": schedule.microbatches > 1,
        schedule.name: schedule.name != "serial",
    }
    return [*filter(is_used.get, is_used), *schedule.rewritten]
