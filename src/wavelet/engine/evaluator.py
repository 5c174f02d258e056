"""The public class for evaluation and prediction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

import torch
from torch import nn

from wavelet.devices import move
from wavelet.engine.common.options import Tuning
from wavelet.engine.evaluation.runtime import EvaluationRuntime
from wavelet.safety.state.user_code import UserCode
from wavelet.waves.schedules import Schedule

_Result = TypeVar("_Result")


class Evaluator(Generic[_Result]):
    """Computes ``function(model, batch)`` without gradients, and on a CPU with skipping and the fast kernels.

    ```python
    evaluator = wavelet.Evaluator(model, lambda model, batch: model(**batch).logits)
    model.eval()
    predictions = [evaluator(batch).argmax(-1) for batch in loader]
    ```

    Results equal the plain loop's up to rounding, with one exception: per-token outputs hold arbitrary values at
    padding whose label is -100. Keep one evaluator for all epochs, since its first two batches run without
    optimizations, and its third is checked and audited. Calls from several threads take turns.

    Args:
        model: Any module. It needs no trainable weight, and an open engine may be training it. Its mode is not changed.
        function: Takes the model and a batch, and returns anything. Checks and audits also call it for parts of a
            batch, and undo what those calls change.

    Raises:
        ValueError: The model is not a module, or the function is not callable.
    """

    def __init__(self, model: nn.Module, function: Callable[[Any, Any], _Result]) -> None:
        if not isinstance(model, nn.Module):
            raise ValueError(f"model is a {type(model).__name__}: it must be a torch.nn.Module.")
        if not callable(function):
            raise ValueError(f"function is a {type(function).__name__}: it must take the model and a batch.")
        self._function = partial(function, model)
        self._code = UserCode.of(function)
        self._evaluation = EvaluationRuntime(model, Tuning.for_evaluation({}))

    def __call__(self, batch: Any) -> _Result:
        """Move a batch to the model's device, as `Wavelet.step` does, and return the function's result for it."""
        weight = self._evaluation.first_weight()
        if weight is not None and not weight.is_meta:
            batch = move(batch, weight.device)
        with torch.no_grad():
            result: _Result = self._evaluation.run(batch, self._function, self._code, partial(self._function, batch))
        return result

    @property
    def schedule(self) -> Schedule:
        """How the last batch ran, and why."""
        return self._evaluation.schedule

    def close(self) -> None:
        """Release the memory that is cached for the next batch. The evaluator can still be called afterwards."""
        self._evaluation.release_memory()

    def __enter__(self) -> Evaluator[_Result]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
