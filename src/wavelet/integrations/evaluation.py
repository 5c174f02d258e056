"""Runs a trainer's evaluation steps with skipping and the fast kernels."""

from collections.abc import Callable, Mapping
from typing import Any

from wavelet.engine.common.options import evaluation_switches
from wavelet.engine.common.validation import check_switch
from wavelet.engine.evaluation import FastEvaluation
from wavelet.integrations.summary import SUMMARY
from wavelet.tape.entry.scopes import leave_alone, on_this_thread
from wavelet.tape.savings import Savings
from wavelet.waves.schedules import Schedule

OPTION = "fast_evaluation"
"""The option of the integrations that turns this off. The engine does not know it."""


class TrainerEvaluation:
    """The evaluations of one trainer or strategy. A copy of it starts anew.

    Args:
        options: The arguments of the engine, and ``fast_evaluation``.

    Attributes:
        engine_options: The options without ``fast_evaluation``.

    Raises:
        ValueError: ``fast_evaluation`` is neither True nor False.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = dict(options)
        self.engine_options = dict(options)
        is_fast = self.engine_options.pop(OPTION, True)
        check_switch(OPTION, is_fast)
        self._is_fast: bool = is_fast
        self._evaluation: FastEvaluation | None = (
            None  # made late, since the engine reports invalid options at its start
        )
        self._uncounted: Savings | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return TrainerEvaluation, (self._options,)

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch ran. It is None before the first, and with ``fast_evaluation=False``."""
        return None if self._evaluation is None else self._evaluation.schedule

    def run(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the trainer's own step for a batch, and return its result."""
        if not self._is_fast:
            with on_this_thread(leave_alone):
                return step(*args, **kwargs)
        self._count_last_batch()
        self._evaluation = self._evaluation or FastEvaluation(evaluation_switches(self.engine_options))
        with self._evaluation.batch():
            self._uncounted = self._evaluation.savings
            return step(*args, **kwargs)

    def end(self) -> None:
        """End a pass over the data."""
        self._count_last_batch()
        if self._evaluation is not None:
            self._evaluation.close()

    def _count_last_batch(self) -> None:
        """A batch counts only after the trainer has read its results, which may compute or replay layers."""
        if self._uncounted is not None:
            SUMMARY.add_evaluation(self._uncounted)
        self._uncounted = None
