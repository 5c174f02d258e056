"""Offering each evaluated batch to a `Runner`, and calling the function directly if the runner declines the batch."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from wavelet._utils._torch.interception import current_mode, without_modes
from wavelet._utils._torch.tensors import needs_inference_mode
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.decisions.refusal import Code, Refusal, Refused
from wavelet.devices import make_own_device
from wavelet.engine.common import validation
from wavelet.engine.common.options import LossFunction, Options, Tuning
from wavelet.engine.evaluation.attempts import EvaluatedBatch
from wavelet.engine.evaluation.chooser import NOT_ON_CPU, EvaluationChooser, EvaluationListing
from wavelet.engine.evaluation.edits import BatchEdits
from wavelet.engine.evaluation.results import comparable_outputs, with_ordinary_tensors
from wavelet.engine.optimizers import together
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.effects.guard import once_for_each_batch
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.engine.runner.runner import Runner
from wavelet.exchange import Exchange
from wavelet.model.loss import WithoutLoss
from wavelet.safety.state.rehearsal import is_in_rehearsal
from wavelet.safety.state.user_code import UserCode, WrappedLoss
from wavelet.waves.schedules import Schedule

GENERATES = Refusal(Code.NOT_FASTER, "generation runs as it is written")
_NESTED = Refusal(Code.NOT_FASTER, "the evaluation runs inside a forward that Wavelet already optimizes")
_NOT_WANTED = Refusal(Code.NOT_WANTED, "the options leave skipping and all kernels off")
_SHORT_SO_FAR = Refusal(Code.NOT_AUDITED, "the first two batches run plainly, since so few would not pay for an audit")
_INFERENCE_TENSOR = Refusal(
    Code.CHANGES_STATE,
    "the step changes a tensor that was made in inference mode, which only the plain loop can do (use torch.no_grad() "
    "instead of that mode, or pass inference_mode=False to Lightning's Trainer)",
)
_LOCKS: WeakKeyDictionary[nn.Module, threading.RLock] = WeakKeyDictionary()
"""The evaluations of one model take turns. A check changes the model and undoes what the function does meanwhile, so
not even a plain call may run beside it."""
_REQUEST = GradientRequest.constant(1.0)
_TIMEOUT = 300.0
"""The runner needs one, although an evaluation has no wave to wait for."""


class _EvaluationRunner(Runner):
    chooser_type = EvaluationChooser
    listing_type = EvaluationListing
    work_type = EvaluatedBatch
    declines_after_failure = True  # the plain run needs its caller's grad mode


class EvaluationRuntime:
    """Evaluates the batches of one model, and keeps its verdicts and audits from one pass over the data to the next.

    Args:
        tuning: The switches of the fast path, from `Tuning.for_evaluation`.

    Attributes:
        schedule: How the last batch ran, and why.
        guard: Keeps the function's effects, such as a printed line, from repeating.
    """

    def __init__(self, module: nn.Module, tuning: Tuning) -> None:
        self.module = module
        self._tuning = tuning
        self._runner: Runner | None = None
        self._lock = _LOCKS.setdefault(module, threading.RLock())
        self._function: Callable[[Any], Any] | None = None  # while a batch runs
        self._code = UserCode(None)
        self._result: Any = None  # of the last attempt that may count
        self._edits: BatchEdits | None = None  # of the same attempt
        self._num_batches = 0
        self._guarded = once_for_each_batch(WrappedLoss(self._attempt, lambda: self._code), warns=False)
        self.guard = self._guarded.guard
        self.schedule = Schedule("undecided")

    def run(self, batch: Any, function: Callable[[Any], Any], code: UserCode, plain: Callable[[], Any]) -> Any:
        """Return a batch's result, once no other thread evaluates the model.

        Args:
            function: Computes the result for a copy of the batch, or for the samples of a check. It may be called
                several times, always under ``no_grad``, and only its last call can count. What that call does to the
                copy is then done to the batch.
            code: Where the user's own function is, whose state is restored after each call that does not count.
            plain: Computes the result as the plain loop does, in the caller's own grad mode. It is called if the batch
                gets no optimization.
        """
        if refusal := self._obstacle():  # no check can run, so threads need not take turns
            return self._run_plainly(plain, refusal)
        with self._lock:
            if self._runner is None and self._num_batches < cost.SHORT_EVALUATION:
                return self._run_plainly(plain, _SHORT_SO_FAR)
            self._function, self._code = function, code
            try:
                with self.guard.signals.deferring():
                    if self._offer(batch):
                        assert self._edits is not None
                        self._edits.apply_to(batch)
                        return self._result
            finally:
                self._function = self._result = self._edits = None
                self._code = UserCode(None)
            return plain()

    def first_weight(self) -> nn.Parameter | None:
        """Return the model's first parameter. That waits for other threads, whose checks refill the model's tables."""
        with self._lock:
            return next(self.module.parameters(), None)

    def release_memory(self) -> None:
        """Stop keeping freed memory for reuse, until the next batch."""
        with self._lock:
            if self._runner is not None:
                self._runner.close()

    def _run_plainly(self, plain: Callable[[], Any], refusal: Refusal) -> Any:
        self._num_batches += 1
        self.schedule = Schedule("serial", reason=refusal.text)
        return plain()

    def _obstacle(self) -> Refusal | None:
        if is_in_rehearsal() or current_mode() is not None:
            return _NESTED
        if self._runner is not None:
            return None
        if not self._tuning.has_fast_path:
            return _NOT_WANTED
        weight = self.first_weight()
        return NOT_ON_CPU if weight is None or not weight.is_cpu else None

    def _offer(self, batch: Any) -> bool:
        """Let the runner try a batch, and return whether an attempt has counted."""
        # Inference tensors do not count their writes, on which deferring an operator relies.
        with torch.inference_mode(False), torch.no_grad():
            runner = self._runner = self._runner or self._make_runner()
            context = BatchContext(batch, runner.workspace.model, self._tuning, number=self._num_batches)
            has_counted = runner.run_unless_plain(context, _REQUEST, Peers()) is not None
        self._num_batches += 1
        self.schedule = runner.schedule
        return has_counted

    def _make_runner(self) -> Runner:
        options, no_optimizer = _options_for(self._guarded, self._tuning), together(None)
        model = Model(self.module, no_optimizer, compile=False, trains=False)
        return _EvaluationRunner(model, no_optimizer, make_own_device(model.device), Exchange(), options, waves=1)

    def _attempt(self, _model: nn.Module, batch: Any) -> WithoutLoss:
        """Stand for the loss function in the runner's checks, audits and attempts."""
        assert self._runner is not None
        assert self._function is not None
        self._result = self._edits = None
        with without_modes():
            edits = BatchEdits(batch)
        with ExitStack() as stack:
            for module in self._runner.workspace.model.above_embeddings():
                if hasattr(type(module), "generate"):
                    generate: Any = module.generate
                    refusing = partial(_refuse_generation, threading.get_ident(), generate)
                    stack.enter_context(replaced_attributes(module, generate=refusing))
            result = with_ordinary_tensors(_call_outside_inference_mode(self._function, batch))
        with without_modes():
            stored = edits.collect(with_ordinary_tensors)
        if is_in_rehearsal():
            return WithoutLoss(comparable_outputs((result, stored)))
        self._result, self._edits = result, edits
        return WithoutLoss({})


def _call_outside_inference_mode(function: Callable[[Any], Any], batch: Any) -> Any:
    """Call the function. An error that is due to leaving the caller's inference mode is no fault of that function."""
    try:
        return delegate(function, batch)
    except RuntimeError as error:
        if needs_inference_mode(error):
            raise Refused(*_INFERENCE_TENSOR) from None
        raise


def _refuse_generation(thread: int, generate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Its many small forwards would lose time, and other rounding could change the generated text."""
    if threading.get_ident() == thread:
        raise Refused(*GENERATES)
    return delegate(generate, *args, **kwargs)


def _options_for(function: LossFunction, tuning: Tuning) -> Options:
    """Return the options of an engine that has one wave, no budget and no other rank."""
    settings = validation.check(1, "synchronous", 1, True, "auto", None, None, _TIMEOUT, False)
    return Options(
        update="synchronous",
        settings=settings,
        loss=function,
        autocast=None,
        grad_scaler=None,
        after_update=None,
        compile=False,
        streams="auto",
        replicate=None,
        timeout=_TIMEOUT,
        memory_limit=None,
        exchange=None,
        chosen=False,
        tuning=tuning,
    )
