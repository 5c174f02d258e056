"""Manages the engine during a framework's training run, and saves it with the framework's checkpoints.

The engine's state goes inside the optimizer's state dict, where the framework ignores it if it runs without Wavelet.
"""

import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from torch.optim import Optimizer

from wavelet._utils.formats.engine_state import upgrade_engine_state
from wavelet.engine import Wavelet
from wavelet.integrations.tools import end

NAME = "wavelet"
"""The key of the engine's state in the optimizer's."""
_BESIDE_THE_TOOLS = (
    "version",
    "update",
    "random",
    "in_place",
    "num_steps",
    "strategy",
    "ranks",
    "alike",
    "apart",
    "exchange",
)
"""The keys that a synchronous engine needs besides the weights and the optimizer state, which the framework saves.

"in_place" holds the findings of the check, a budget's measurements and the tape's hints. "random" is the state of the
random generators, and "num_steps" the number of batches. "strategy", "ranks" and "exchange" are the exchange's
description, number of ranks and state. "alike" tells whether all ranks make the same update, and "apart" whether local
updates may have made their weights differ since the last flush.
"""


class Run:
    """Starts an engine, and starts another if a checkpoint brings an asynchronous rule.

    Args:
        optimizer: The optimizer whose state the framework saves.
        options: The keyword arguments of `wavelet.Wavelet`.
        start: A function that makes an engine from options, and enters its changes to the framework on the given stack.
        is_saved: Whether the engine's state goes into checkpoints and comes back from them.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        options: dict[str, Any],
        start: Callable[[dict[str, Any], ExitStack], Wavelet],
        *,
        is_saved: bool = True,
    ) -> None:
        self.optimizer, self._options, self._start = optimizer, options, start
        self._changes, self._hooks = ExitStack(), ExitStack()
        self._loading: dict[str, Any] | None = None
        self._is_saving = False
        try:
            self.engine = start(options, self._changes)
        except BaseException:
            self._changes.close()
            raise
        if not is_saved:
            return
        with suppress(AttributeError):  # a wrapper that skips Optimizer.__init__ has no hooks
            self._hooks.enter_context(optimizer.register_state_dict_post_hook(self._add_state))
            self._hooks.enter_context(optimizer.register_load_state_dict_pre_hook(self._take_state))
            self._hooks.enter_context(optimizer.register_load_state_dict_post_hook(self._load_state))

    def close(self, error: BaseException | None = None) -> None:
        """Undo the changes to the framework and close the engine."""
        self._hooks.close()
        self._changes.close()
        end(self.engine, error)

    def _live_state(self) -> dict[str, Any]:
        self._is_saving = True  # the engine asks the optimizer for its state too
        try:
            return self.engine.runtime.live_state()
        finally:
            self._is_saving = False

    def _add_state(self, optimizer: Optimizer, state: dict[str, Any]) -> dict[str, Any] | None:
        if optimizer is not self.optimizer or self._is_saving:  # the waves' optimizers have the same hooks
            return None
        # With ``waves="auto"`` the number is 0 until the first batch, and Accelerate calls state_dict() before that.
        if not self.engine.waves:
            return None
        own = self._live_state()
        if not own["num_batches"] and self.engine.schedule.name == "undecided":  # the Trainer's own are not counted
            return None
        return {**state, NAME: _reduced(own) if own["update"] == "synchronous" else own}

    def _take_state(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        if optimizer is self.optimizer:
            self._loading = state.get(NAME)

    def _load_state(self, optimizer: Optimizer) -> None:
        if optimizer is not self.optimizer or self._loading is None:
            return
        state, self._loading = upgrade_engine_state(self._loading), None
        if state["apart"]:
            warnings.warn(
                "the checkpoint was saved between synchronizations and holds only rank 0's weights: save after a "
                "multiple of the exchange's period.",
                stacklevel=3,
            )
        try:
            if state["update"] != self.engine.update:
                self._switch_to(state["update"])
            self.engine.load_state_dict(
                self._live_state() | _reduced(state) if state["update"] == "synchronous" else state
            )
        except ValueError as error:
            warnings.warn(f"training resumes from only the weights and the optimizer state: {error}", stacklevel=3)

    def _switch_to(self, rule: str) -> None:
        if self._options.get("update"):
            raise ValueError(f"the checkpoint was saved with update={rule!r}, not {self.engine.update!r}.")
        self._changes.close()
        self.engine.close()
        try:
            self.engine = self._start({**self._options, "update": rule}, self._changes)
        except ValueError:
            self.engine = self._start(self._options, self._changes)
            raise


def _reduced(state: dict[str, Any]) -> dict[str, Any]:
    return {key: state[key] for key in _BESIDE_THE_TOOLS if key in state}
