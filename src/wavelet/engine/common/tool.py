"""What an integration tells an asynchronous engine about the loss function that it has made."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from wavelet.waves.checks.user_code import WrappedLoss


@dataclass(frozen=True)
class Words:
    """The advice in error messages.

    Args:
        weight: how to give the weight of a part.
        whole: how to give each wave a whole batch, with a placeholder for the number of batches.
        model: what a loss may use.
    """

    weight: str = "return {} as 'weight'"
    whole: str = "divide=False and accumulate={}"
    model: str = (
        "A loss must be computed with the model that loss(model, batch) is given; if it is, a copy of the model calls "
        "the original, so pass replicate="
    )


class Tool:
    """The user's own loop. An integration overrides what it needs.

    Attributes:
        shares_attributes: whether forwards use the plain attributes of the user's modules, and not a replica's copies.
        wants_fast_path: whether batches have it by default, although the integration's options keep them whole.
    """

    words = Words()
    shares_attributes = False
    wants_fast_path = False

    def unused_modules(self, replica: nn.Module) -> Collection[nn.Module]:
        """Return those modules of a replica in whose place the user's own run."""
        return ()

    def begin_part(self, replica: nn.Module, batch: Any) -> None:
        """Precede all calls of the loss for a wave's part of a batch."""

    def against_extra_calls(self) -> str:
        """Return why the loss can be called only once for that part, or an empty string."""
        return ""

    def end_part(self, loss: Tensor, outputs: Mapping[str, Any], microbatches: int) -> Mapping[str, Any]:
        """Follow the calls that have counted, given their merged results. Return the outputs that the step gets."""
        return outputs


@dataclass(frozen=True)
class ToolLoss(WrappedLoss):
    """The loss function of an integration, with its ``tool``."""

    tool: Tool


def tool_of(loss: Any) -> Tool:
    """Return the integration that has made a loss function, or the user's own loop."""
    return loss.tool if type(loss) is ToolLoss else Tool()


def without_tool(loss: Any) -> Any:
    """Return the loss function for a trial on copies of the model, of which the integration must log nothing."""
    return WrappedLoss(loss.call, loss.locate) if type(loss) is ToolLoss else loss
