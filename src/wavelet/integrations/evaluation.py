"""Running a trainer's evaluation steps with skipping and the fast kernels. What a step logs is logged once."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from torch import nn

from wavelet._utils.blame import delegate
from wavelet.engine.common.options import Tuning
from wavelet.engine.common.validation import check_switch
from wavelet.engine.evaluation.runtime import EvaluationRuntime
from wavelet.integrations.recording import Recording
from wavelet.integrations.summary import SUMMARY
from wavelet.safety.state.user_code import UserCode
from wavelet.waves.schedules import Schedule

OPTION = "fast_evaluation"
"""The option of the integrations that turns all of this off. The engine does not know it."""
_ATTRIBUTE = "_wavelet_evaluations"


class EvaluationStep(NamedTuple):
    """One kind of step of a trainer, such as Lightning's ``validation_step``.

    Args:
        kind: Tells the step from the trainer's other steps, each of which has its own verdicts.
        call: Runs the step on a batch, as the trainer would.
        code: Where the user's code is. The methods that it names as postponed are called once, after the step.
        surround: Returns a context for each call that may be repeated.
    """

    kind: Hashable
    model: nn.Module
    call: Callable[[Any], Any]
    code: UserCode
    surround: Callable[[], AbstractContextManager[Any]] = nullcontext


class ToolEvaluations:
    """The evaluations of one trainer or strategy. They stay on that object, so that no audit is repeated in vain.

    Attributes:
        last_schedule: How the last batch ran, or None before the first.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._by_kind: dict[Hashable, EvaluationRuntime] = {}
        self.last_schedule: Schedule | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the trainer gets None instead, and can be unpickled without Wavelet."""
        return type(None), ()

    @staticmethod
    def of(owner: object) -> ToolEvaluations | None:
        """Return the evaluations of a trainer or a strategy, or None if it has evaluated nothing with Wavelet."""
        return vars(owner).get(_ATTRIBUTE)

    @classmethod
    def started_for(cls, owner: object, options: Mapping[str, Any]) -> ToolEvaluations:
        """Return the evaluations of a trainer or a strategy, given the arguments of its engine."""
        evaluations = cls.of(owner)
        if evaluations is None or evaluations._options != options:
            evaluations = vars(owner)[_ATTRIBUTE] = cls(options)
        return evaluations

    def run(self, step: EvaluationStep, batch: Any) -> Any:
        """Return what the step returns for a batch."""
        evaluation = self._by_kind.get(step.kind)
        if evaluation is None or evaluation.module is not step.model:
            evaluation = self._by_kind[step.kind] = EvaluationRuntime(step.model, Tuning.for_evaluation(self._options))
        recording: Recording | None = None  # of the last call

        def repeatable_call(samples: Any) -> tuple[Any, Any]:
            nonlocal recording
            recording = Recording(is_whole=True)
            with recording.postponing_logs(step.code.owner, step.code.postponed), step.surround():
                return delegate(step.call, samples), recording.arguments()  # an audit compares both

        def plain_call() -> tuple[Any, Any]:
            nonlocal recording
            recording = None
            return step.call(batch), None

        result, _ = evaluation.run(batch, repeatable_call, step.code, plain_call)
        if recording is not None:
            recording.replay({})
        self._note(evaluation.schedule)
        return result

    def note_plain_batch(self, reason: str) -> None:
        """Count a batch that the trainer evaluates by itself."""
        self._note(Schedule("serial", reason=reason))

    def release_memory(self) -> None:
        """Stop keeping freed memory for reuse, until the next batch."""
        for evaluation in self._by_kind.values():
            evaluation.release_memory()

    def _note(self, schedule: Schedule) -> None:
        self.last_schedule = schedule
        SUMMARY.count("evaluation", schedule)


def split_option(options: Mapping[str, Any]) -> tuple[bool, dict[str, Any]]:
    """Return whether evaluation is optimized, and the other options, which are the engine's.

    Raises:
        ValueError: The option is neither True nor False.
    """
    engine_options = dict(options)
    is_fast = engine_options.pop(OPTION, True)
    check_switch(OPTION, is_fast)
    return is_fast, engine_options
