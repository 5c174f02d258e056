"""The public class for evaluation and prediction."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from wavelet.devices import move
from wavelet.engine.evaluation import FastEvaluation
from wavelet.tape.entry.scopes import ModelScope
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches
from wavelet.waves.schedules import Schedule


class Evaluator[Result]:
    """Computes ``function(model, batch)`` without gradients, and on a CPU with skipping and the fast kernels.

    ```python
    evaluator = wavelet.Evaluator(model, lambda model, batch: model(**batch).logits)
    model.eval()
    predictions = [evaluator(batch).argmax(-1) for batch in loader]
    ```

    The function is called once for each batch, and its results are the plain loop's up to rounding. Until `close`, the
    model is also optimized where other code calls it, unless an engine is training it. Dropout keeps torch's masks.

    Args:
        model: Any module. It needs no trainable weight, and an open engine may be training it. Its mode is not changed.
        function: Takes the model and a batch, and returns anything. Other models that it calls are optimized too.

    Raises:
        ValueError: The model is not a module, or the function is not callable.
    """

    def __init__(self, model: nn.Module, function: Callable[[Any, Any], Result]) -> None:
        if not isinstance(model, nn.Module):
            raise ValueError(f"model is a {type(model).__name__}: it must be a torch.nn.Module.")
        if not callable(function):
            raise ValueError(f"function is a {type(function).__name__}: it must take the model and a batch.")
        self._model, self._function = model, function
        # With torch's dropout masks, an evaluation leaves the plain loop's random state.
        self._evaluation = FastEvaluation(Switches(fast_dropout=False))
        self._scope: ModelScope | None = None
        self._open()

    def __call__(self, batch: Any) -> Result:
        """Move a batch to the model's device, as `Wavelet.step` does, and return the function's result for it."""
        self._open()
        weight = next(self._model.parameters(), None)
        if weight is not None and not weight.is_meta:
            batch = move(batch, weight.device)
        with torch.no_grad(), self._evaluation.batch():
            return self._function(self._model, batch)

    @property
    def schedule(self) -> Schedule:
        """How the last batch ran, and why."""
        return self._evaluation.schedule

    def close(self) -> None:
        """Stop optimizing the model, and release the memory that is kept for reuse. A further call opens it again."""
        self._scope = None
        self._evaluation.close()

    def __enter__(self) -> Evaluator[Result]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self) -> None:
        self._scope = self._scope or ModelScope(self._model, self._evaluation.scope(Savings()))
