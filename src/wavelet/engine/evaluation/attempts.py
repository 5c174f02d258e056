"""How an attempt at an evaluated batch differs from one in training: shadows verify it, and no backward follows."""

from __future__ import annotations

from collections.abc import Iterator, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from torch import Tensor

from wavelet.decisions.purpose import EVALUATION
from wavelet.decisions.refusal import Code, Refusal, Unsuitable
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.attempts.gradient import BatchGradient
from wavelet.engine.runner.features.interface import FinishedForward
from wavelet.engine.runner.features.rewritten import RewrittenOperators
from wavelet.model.graph import Graph
from wavelet.optimizations.ledger import TOKENS
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.shadows.ignored import IgnoredPositions
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.waves.executor import Forwarded
from wavelet.waves.progress_events import Watcher


class _LacksShadows(Unsuitable):
    """The batch must be repeated with `Shadows`, and gives up no feature."""

    features = ()


class EvaluatedPath(FastPath):
    """The fast path of a batch without a gradient, in which `Shadows` must show a read of the padding."""

    purpose = EVALUATION

    @contextmanager
    def _around_forward(self, batch: Any) -> Iterator[None]:
        """Surround a forward with `Shadows` if it skips tokens.

        An audit's run is compared with the plain loop, and needs them only to find the arbitrary entries of its
        results. A forward whose tokens all stay packed is spared their host time. If it makes up values after all, it
        is repeated.
        """
        if not self.skips:
            yield
            return
        is_verified = not self.is_compared and (self.is_trial or self.verdict.needs_shadows)
        ignored = IgnoredPositions(batch if is_verified or self.is_compared else ())
        with self.ledger.start_shadows(ignored) if is_verified or ignored else nullcontext():
            yield
        if is_verified or not self.ledger.has_made_up_values:
            return
        self.verdict.note_made_up_values()
        if not self.is_compared:
            raise _LacksShadows(Code.READS_PADDING, "the forward has unpacked its tokens for the first time", TOKENS)

    def _verify_reads(self, graph: Graph, *, is_whole: bool, added: Set[str]) -> None:
        self.ledger.verify_surviving_tensors()

    def _note_refused_kernels(self, refusal: Refusal) -> None:
        self.verdict.note_refused_evaluation(refusal)


class EvaluatedOperators(RewrittenOperators):
    """Verifies the kernels even if nothing is skipped, so that their rounding never reaches what an engine trains."""

    remedy = "To evaluate without it, call the function yourself, or give a trainer fast_evaluation=False."

    def __init__(self, path: FastPath) -> None:
        super().__init__(path)
        self.is_verified = True

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        result = super().after_forward(forward, result, changes)
        if not self.skips:
            self._require_same_tensors(changes)
        return result


class EvaluatedBatch(BatchGradient):
    """Gives the executor only a forward, and leaves every ``.grad`` alone."""

    def last_backward(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def _set_earlier_gradients_aside(self) -> None:
        pass

    def _for_backward(
        self, forward: FinishedForward, factor: float, partial: dict[int, Tensor | None], watcher: Watcher
    ) -> Forwarded:
        return Forwarded(None, None, watcher)
