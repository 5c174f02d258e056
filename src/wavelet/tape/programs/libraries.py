"""What programs know of the plumbing that transformers puts into all its blocks."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from wavelet._utils._torch.modules import without_forward_hooks

CHECKPOINT = "_gradient_checkpointing_func"
"""The attribute through which a block checkpoints its own forward."""
WRITTEN_OUT_GELUS = frozenset({"NewGELUActivation", "FastGELUActivation", "AccurateGELUActivation"})
"""These compute the approximation by tanh in eight operators, which keep four large tensors where torch's keeps one."""
MADE_FOR_COMPILING = frozenset({"torch", "transformers", "peft", "kernels", "wavelet"})
"""These packages compute the same when they are compiled, and change their own objects only for their own ends."""
_CAPTURING = "transformers.utils.output_capturing"


def checkpoints_itself(block: nn.Module) -> bool:
    """Whether a block's forward calls the function under `CHECKPOINT`, if it is trained."""
    attributes = vars(block)
    return block.training and attributes.get("gradient_checkpointing") is True and CHECKPOINT in attributes


def has_written_out_gelu(block: nn.Module) -> bool:
    """Whether a block has an activation that the tape replaces, and that a trace would take apart."""
    return any(type(module).__name__ in WRITTEN_OUT_GELUS for module in block.modules())


@contextmanager
def without_idle_hooks(block: nn.Module) -> Iterator[None]:
    """Hide the hooks that collect an output for which this forward has not asked, since Dynamo cannot trace them.

    They stay in a model for good, once it has been called with ``output_hidden_states=True`` or the like.
    """
    collector = getattr(sys.modules.get(_CAPTURING), "_active_collector", None)
    wanted = (collector.get() if collector is not None else None) or ()

    def is_idle(hook: Any) -> bool:
        if getattr(hook, "__module__", None) != _CAPTURING:
            return False
        cell = dict(zip(hook.__code__.co_freevars, hook.__closure__ or (), strict=True)).get("key")
        return cell is not None and cell.cell_contents not in wanted

    with ExitStack() as stack:
        for module in block.modules() if collector is not None else ():
            without_forward_hooks(stack, module, is_idle)
        yield
