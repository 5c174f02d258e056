"""Private parts of `torch.compile`."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from wavelet._utils._torch.patches import Patch, wrap_attribute

_local = threading.local()
_preparations: list[Callable[[], None]] = []


def eager() -> AbstractContextManager[None]:
    """Return a context in which compiled code runs eagerly. Torch's switch for this affects all threads."""
    return _EAGER.applied()


@contextmanager
def preparing_compiled_calls(prepare: Callable[[], None]) -> Iterator[None]:
    """Call ``prepare`` before any thread enters a compiled function, when no guard has been checked yet."""
    _preparations.append(prepare)
    try:
        with _COMPILED_CALLS.applied():
            yield
    finally:
        _preparations.remove(prepare)


def _force_eager(stack: ExitStack) -> None:
    from torch._dynamo import eval_frame

    stance = getattr(getattr(eval_frame, "_stance", None), "stance", None)
    if stance == "force_eager":  # the user has turned compilation off, so there is nothing to notice
        return
    stack.enter_context(torch.compiler.set_stance("force_eager"))
    stack.enter_context(_COMPILED_CALLS.applied())


def _notice_compiled_calls(stack: ExitStack) -> None:
    from torch._dynamo import eval_frame

    if hasattr(eval_frame, "_callback_from_stance"):  # otherwise the self-test fails, and only checks get here
        wrap_attribute(stack, eval_frame, "_callback_from_stance", _noticed)


def _noticed(callback_from_stance: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the lookup that each call of a compiled function makes. ``torch.compiler.disable`` makes it with None."""

    def call(callback: Any) -> Any:
        chosen = callback_from_stance(callback)
        notice = getattr(_local, "notice", None)
        if notice is not None and callback is not None:
            notice()
        if chosen is not None:  # or the function runs eagerly
            for prepare in list(_preparations):
                prepare()
        return chosen

    return call


_EAGER = Patch("eager", _force_eager)
_COMPILED_CALLS = Patch("compiled calls", _notice_compiled_calls)


def is_tracing() -> bool:
    """Return whether the compiler is tracing on this thread."""
    return torch._guards.TracingContext.try_get() is not None


def is_in_compiled_function() -> bool:
    """Whether a compiled function has called this code, even through a graph break or a disabled function."""
    frame = sys._getframe().f_back if "torch._dynamo" in sys.modules else None
    while frame is not None:
        if frame.f_code.co_name == "compile_wrapper" and frame.f_globals["__name__"] == "torch._dynamo.eval_frame":
            return True
        frame = frame.f_back
    return False


@contextmanager
def as_if_not_compiling() -> Iterator[None]:
    """Hide real work from the compiler or TorchScript's tracer that has set it off, and them from that work."""
    with ExitStack() as stack:
        if torch.compiler.is_compiling():
            if key := getattr(torch.compiler, "_IS_COMPILING", None):  # torch 2.13 has one flag for all threads
                stack.callback(torch._C._stash_obj_in_tls, key, True)
                torch._C._remove_obj_from_tls(key)
            else:
                wrap_attribute(stack, torch.compiler, "_is_compiling_flag", lambda _: False)
        if torch._C._is_tracing():
            stack.callback(torch._C._set_tracing_state, torch._C._get_tracing_state())  # type: ignore[attr-defined]
            torch._C._set_tracing_state(None)  # type: ignore[attr-defined]
        yield


def num_compiled_graphs() -> int:
    """Return how many graphs the compiler has captured in this process."""
    from torch._dynamo.utils import counters

    return int(counters["stats"]["unique_graphs"])


def is_compiled(model: nn.Module) -> bool:
    """Whether the model or a part of it was compiled, by us or by the user."""
    return any(map(is_itself_compiled, model.modules()))


def is_itself_compiled(module: nn.Module) -> bool:
    """Whether the module itself was compiled, regardless of its submodules."""
    if module._compiled_call_impl is not None or isinstance(module, torch._dynamo.OptimizedModule):
        return True
    forward = getattr(module, "forward", None)  # a scripted LSTM has only its overloads
    return hasattr(getattr(forward, "__func__", forward), "_torchdynamo_orig_callable")  # a method's lookup is slower


def refuse_graphs(model: nn.Module) -> None:
    """Reject CUDA graphs made by the compiler. They belong to one thread, and a wave's backward runs on another.

    Raises:
        ValueError: A module was compiled with CUDA graphs.
    """
    if "torch._dynamo" not in sys.modules:
        return
    for name, module in model.named_modules():
        contexts = [*_contexts(module._compiled_call_impl), *_contexts(module.forward)]
        if isinstance(module, torch._dynamo.OptimizedModule):
            contexts.append(module.dynamo_ctx)
        if any((getattr(context, "compiler_config", None) or {}).get("triton.cudagraphs") for context in contexts):
            raise ValueError(
                f"{name or 'the model'!r} is compiled with CUDA graphs (mode='reduce-overhead'), which cannot be used "
                "from several threads: compile it in the default mode, or use waves=1."
            )


def _contexts(function: Any) -> list[Any]:
    """Return the Dynamo contexts in a compiled function's closure, which hold the compiler's settings."""
    cells = [cell.cell_contents for cell in getattr(function, "__closure__", None) or ()]
    return [part for part in cells if isinstance(part, torch._dynamo.eval_frame._TorchDynamoContext)]
