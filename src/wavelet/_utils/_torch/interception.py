"""Tells what surrounds this thread's operators, such as saved-tensor hooks and transforms, and steps around it."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch._functorch import pyfunctorch
from torch.autograd import Function, forward_ad

without_modes = torch._C.DisableTorchFunction
outside_transforms = torch._C._DisableFuncTorch
without_transforms = pyfunctorch.temporarily_clear_interpreter_stack
"""Unlike inside `outside_transforms`, `is_in_transform` is then false too."""
is_in_transform = torch._C._are_functorch_transforms_active
saved_tensor_hooks: Callable[[], Any] = partial(torch._C._autograd._top_saved_tensors_default_hooks, True)
"""Returns the innermost hooks of this thread, or None."""

_NATIVE_APPLY = vars(torch._C._FunctionBase)["apply"]


def apply_own(function: type[Function], *args: Any) -> torch.Tensor:
    """Apply a custom function of ours, without the tape's interceptor and torch's Python code for ``torch.func``.

    No transform may be active. The mode must be off, as it is in a handler and wherever a lazy tensor is computed.
    """
    output: torch.Tensor = _NATIVE_APPLY(function, *args)
    return output


def apply_own_with_results(function: type[Function], *args: Any) -> tuple[torch.Tensor, ...]:
    """As `apply_own`, for a function that returns a tuple."""
    outputs: tuple[torch.Tensor, ...] = _NATIVE_APPLY(function, *args)
    return outputs


@contextmanager
def without_saved_tensor_hooks() -> Iterator[None]:
    """Suspend all of this thread's saved-tensor hooks."""
    with ExitStack() as stack:
        while hooks := saved_tensor_hooks():
            torch._C._autograd._pop_saved_tensors_default_hooks()
            stack.callback(torch._C._autograd._push_saved_tensors_default_hooks, *hooks)
        yield


def is_in_checkpoint() -> bool:
    """Whether this thread runs a block that is checkpointed with ``use_reentrant=False``."""
    hooks = saved_tensor_hooks()
    return hooks is not None and getattr(hooks[0], "__module__", None) == "torch.utils.checkpoint"


def has_users_saved_tensor_hooks() -> bool:
    """Whether code other than torch's checkpointing gets the tensors that this thread's operators save."""
    return saved_tensor_hooks() is not None and not is_in_checkpoint()


def is_saving_on_cpu() -> bool:
    """Whether the innermost hooks are those of ``save_on_cpu``, which only move tensors and keep no state."""
    hooks = saved_tensor_hooks()
    pack = None if hooks is None else hooks[0]
    is_torchs = getattr(pack, "__module__", None) == torch.autograd.graph.__name__
    return is_torchs and getattr(pack, "__qualname__", "").startswith("save_on_cpu.")


def has_forward_derivatives() -> bool:
    """Whether tensors may carry the tangents of ``torch.autograd.forward_ad``."""
    return forward_ad._current_level >= 0


def is_out_of_reach() -> bool:
    """Whether this is the forward of a custom function, inference mode, or a ``torch.func`` transform."""
    return not torch._C._is_fwd_grad_enabled() or is_in_transform()
