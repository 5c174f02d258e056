"""Steps an optimizer that declares ``closure=None`` like all others, but requires a closure, as SAM does.

Such an optimizer starts from the gradient in ``.grad``, moves the weights, and calls the closure for a second gradient.
Most optimizers would call a closure too, and so compute the first gradient twice. Only an error tells the two apart.
"""

import traceback
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from wavelet._utils._torch.tensors import version_of


def step_with_optional_closure(optimizer: Optimizer, closure: Callable[[], Any] | None) -> None:
    """Step without the closure, and again with it if the optimizer has asked for one before it has changed anything.

    Raises:
        ValueError: The optimizer needs a closure, but none was given or the step cannot safely be repeated.
    """
    if type(optimizer).__module__.startswith("torch."):
        optimizer.step()
        return
    versions = _versions_of(optimizer)
    try:
        optimizer.step()
        return
    except Exception as error:
        lines = [frame.line or "" for frame in traceback.extract_tb(error.__traceback__)]
        has_asked = "closure" in str(error).lower() or (lines[-1].startswith("assert ") and "closure" in lines[-1])
        has_called_none = "NoneType" in str(error) and any("closure" in line for line in lines)
        if not (has_asked or has_called_none):
            raise
        if closure is None or not has_asked or _versions_of(optimizer) != versions:
            raise ValueError(
                f"{type(optimizer).__name__}.step needs a closure, which engine.step() cannot give it here: call "
                "engine.backward(batch) for the gradient, and again in a closure of your own."
            ) from error
    optimizer.step(closure)


def _versions_of(optimizer: Optimizer) -> list[int]:
    return [version_of(parameter) for group in optimizer.param_groups for parameter in group["params"]]
