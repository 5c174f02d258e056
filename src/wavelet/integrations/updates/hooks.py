"""Calls a function when an optimizer's gradients are final, and another just after its step."""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.optimizers import put_innermost
from wavelet.integrations.updates.starting import refusal


class StepHooks:
    """The hooks of one optimizer, which they do not refer to. The script's own hooks run around them.

    Args:
        before: Gets the optimizer, after any closure. It returns what must follow the step, if anything.
    """

    def __init__(self, optimizer: Optimizer, before: Callable[[Optimizer], Callable[[], None] | None]) -> None:
        self._before = before
        self._after: Callable[[], None] | None = None
        self._handles = optimizer.register_step_pre_hook(self._pre), optimizer.register_step_post_hook(self._post)

    def keep_innermost(self, optimizer: Optimizer) -> None:
        """Move both hooks inside of those that the script has added since."""
        put_innermost(optimizer, *self._handles)

    def remove(self) -> None:
        """Take both hooks off the optimizer."""
        for handle in self._handles:
            handle.remove()

    @never_compiled(callees_too=True)
    def _pre(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = next(filter(callable, (*args[1:], *kwargs.values())), None)
        if closure is None:
            self._begin(optimizer)
            return None
        num_calls = 0

        def compute_and_begin() -> Any:
            nonlocal num_calls
            if (num_calls := num_calls + 1) > 1:
                raise refusal(f"{type(optimizer).__name__} computes several gradients in one step")
            loss = closure()
            self._begin(optimizer)
            return loss

        def replaced(argument: Any) -> Any:
            return compute_and_begin if argument is closure else argument

        return tuple(map(replaced, args)), {name: replaced(argument) for name, argument in kwargs.items()}

    def _begin(self, optimizer: Optimizer) -> None:
        if self._after is None:  # torch runs the hooks again if a subclass calls its parent's step
            self._after = self._before(optimizer)

    @never_compiled(callees_too=True)
    def _post(self, *_: object) -> None:
        after, self._after = self._after, None
        if after is not None:
            after()
