"""The state of a thread that decides what an operator does, apart from its arguments."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch._C._dynamo import eval_frame
from torch.autograd import forward_ad
from torch.utils._device import DeviceContext

from wavelet._utils._torch.interception import (
    is_in_transform,
    saved_tensor_hooks,
    without_saved_tensor_hooks,
    without_transforms,
)
from wavelet._utils._torch.tensors import outside_all_modes

num_function_modes = torch._C._len_torch_function_stack
dynamo_callback: Callable[[], Any] = eval_frame.get_eval_frame_callback
"""Returns something true inside a compiled function, also in the parts of it that run eagerly."""


class Ambient(NamedTuple):
    """The settings under which an operator was called. An autocast dtype is None where autocast is off."""

    has_gradient: bool
    is_inference: bool
    cpu_autocast: torch.dtype | None
    cuda_autocast: torch.dtype | None
    default_dtype: torch.dtype

    @classmethod
    def now(cls) -> Ambient:
        """Return this thread's settings."""
        return cls(
            torch.is_grad_enabled(),
            torch.is_inference_mode_enabled(),
            torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None,
            torch.get_autocast_dtype("cuda") if torch.is_autocast_enabled("cuda") else None,
            torch.get_default_dtype(),
        )

    def restored(self) -> AbstractContextManager[None]:
        """Return a context in which a late operator runs as it would have, unseen by today's modes and hooks."""
        is_observed = num_function_modes() or saved_tensor_hooks() is not None or not has_usual_dispatch()
        return self._entered() if is_observed or self != Ambient.now() else nullcontext()

    @contextmanager
    def _entered(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(outside_all_modes())
            if is_in_transform():
                stack.enter_context(without_transforms())
            stack.enter_context(without_saved_tensor_hooks())
            if self.default_dtype != torch.get_default_dtype():  # all threads share it, so it is set only if it must be
                stack.callback(torch.set_default_dtype, torch.get_default_dtype())
                torch.set_default_dtype(self.default_dtype)
            stack.enter_context(torch.inference_mode(self.is_inference))
            stack.enter_context(torch.set_grad_enabled(self.has_gradient))
            for device, dtype in ("cpu", self.cpu_autocast), ("cuda", self.cuda_autocast):
                if dtype is not None or torch.is_autocast_enabled(device):
                    # The cache belongs to the region that is open now, whose weights may be newer.
                    stack.enter_context(torch.autocast(device, dtype, enabled=dtype is not None, cache_enabled=False))
            yield


class Bystander:
    """Marks a mode of Wavelet's own that need not see the operators which the tape replaces."""


def has_usual_dispatch() -> bool:
    """Whether no mode, transform, tracer or forward derivative observes this thread's operators.

    A default device is a function mode too, but changes no operator that is given a device. A `Bystander` does not
    count either.
    """
    if is_in_transform() or forward_ad._current_level >= 0 or torch._C._is_tracing():
        return False
    for place in range(torch._C._len_torch_dispatch_stack()):  # every operator asks, and a generator is slower
        if not isinstance(torch._C._get_dispatch_stack_at(place), Bystander):
            return False
    if not num_function_modes():
        return True
    return all(
        isinstance(mode, (DeviceContext, Bystander)) for mode in torch.overrides._get_current_function_mode_stack()
    )


def has_no_modes() -> bool:
    """Whether no mode at all is active, apart from a default device, and no transform or tracer."""
    is_bare = not torch._C._len_torch_dispatch_stack() and has_usual_dispatch()
    return is_bare and not any(
        isinstance(mode, Bystander) for mode in torch.overrides._get_current_function_mode_stack()
    )


def is_in_function() -> bool:
    """Whether this is the forward of a custom autograd function, outside of inference mode."""
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


@contextmanager
def without_function_mode(kind: type) -> Iterator[None]:
    """Suspend this thread's function modes of one class. The others stay active."""
    modes = [torch._C._pop_torch_function_stack() for _ in range(num_function_modes())][::-1]
    others = [mode for mode in modes if type(mode) is not kind]
    for mode in others:
        torch._C._push_on_torch_function_stack(mode)
    try:
        yield
    finally:
        for _ in others:
            torch._C._pop_torch_function_stack()
        for mode in modes:
            torch._C._push_on_torch_function_stack(mode)


def never_compiled[Function: Callable[..., Any]](*, callees_too: bool) -> Callable[[Function], Function]:
    """Keep Dynamo from compiling a function as a frame of its own. It may still inline the function into its caller.

    Unlike ``torch.compiler.disable``, this does not import Dynamo, and costs nothing in each call.
    """

    def mark(function: Function) -> Function:
        actions = eval_frame._FrameAction
        strategy = eval_frame._FrameExecStrategy(actions.SKIP, actions.SKIP if callees_too else actions.DEFAULT)
        eval_frame.set_code_exec_strategy(function.__code__, strategy)
        return function

    return mark
