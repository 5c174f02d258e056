"""The hooks through which an integration, such as Trainer's, adapts an asynchronous engine to its loss function."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn


@dataclass(frozen=True)
class Words:
    """The advice in error messages, worded for the user's training framework.

    Args:
        weight: How to report the count that a loss is a mean over, such as tokens, with a placeholder for the count.
        whole: How to give each wave a whole batch, with a placeholder for the number of batches.
    """

    weight: str = "return {} as 'weight'"
    whole: str = "divide=False and accumulate={}"


class Tool:
    """The hooks of a training framework. The defaults suit the user's own loop, and an integration overrides them.

    Attributes:
        words: The advice in the engine's error messages, in the framework's terms.
        wants_fast_path: Whether the fast path is on by default even if the integration's options keep batches whole.
            Such options otherwise turn the fast path off by default, as ``microbatches=1`` does.
    """

    words = Words()
    wants_fast_path = False

    def begin_part(self, batch: Any) -> None:
        """Run before the first call of the loss for a wave's part of a batch."""

    def against_extra_calls(self) -> str:
        """Return why the loss can be called only once for the current part of a batch, or an empty string."""
        return ""

    def end_part(self, loss: Tensor, outputs: Mapping[str, Any], microbatches: int) -> Mapping[str, Any]:
        """Run after the loss has been computed for a wave's part of a batch, and return the outputs for the `Step`.

        ``loss`` and ``outputs`` are merged over the part's ``microbatches``. They do not include any rehearsal.
        """
        return outputs


@dataclass(frozen=True)
class ToolLoss:
    """The loss function of an integration, with its ``tool``."""

    call: Callable[[nn.Module, Any], Any]
    tool: Tool

    def __call__(self, model: nn.Module, batch: Any) -> Any:
        return self.call(model, batch)


def tool_of(loss: Any) -> Tool:
    """Return the hooks of the integration that has made a loss function, or else the default hooks."""
    return loss.tool if type(loss) is ToolLoss else Tool()


def without_tool(loss: Any) -> Any:
    """Return the loss function without its integration's hooks, so that a trial logs nothing."""
    return loss.call if type(loss) is ToolLoss else loss
