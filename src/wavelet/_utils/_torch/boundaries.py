"""Intercepts the calls that take tensors past ``__torch_function__``, and the calls of modules."""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._functorch import eager_transforms, predispatch
from torch._higher_order_ops import utils as higher_order_utils
from torch.nn.parallel import distributed
from torch.utils import _pytree, checkpoint

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.functions import FunctionInterceptor, intercepting_functions
from wavelet._utils._torch.patches import lend_attribute

tree_flatten = _pytree.tree_flatten
tree_unflatten = _pytree.tree_unflatten
_GENERATOR = "_checkpoint_without_reentrant_generator"
_NEWER_GENERATOR = "_checkpoint_without_reentrant_generator_impl"
"""The generator that ``checkpoint`` calls from torch 2.14 on. It takes the block's arguments as a tuple and a dict."""
_COMPOSABLE_CHECKPOINT = "torch.distributed._composable.checkpoint_activation"
"""This module takes the generator for itself when it is imported."""
_NUM_CHECKPOINT_OPTIONS = checkpoint._checkpoint_without_reentrant_generator.__code__.co_argcount - 1

StartCheckpoint = Callable[[Callable[..., Any], tuple[Any, ...], dict[str, Any]], AbstractContextManager[Any]]
"""Takes the function that recomputes a block and its arguments, and returns torch's context for the block's forward."""


class Interceptors(NamedTuple):
    """The functions that get the intercepted calls. Each is responsible for running its call.

    Args:
        module: Takes torch's ``Module._call_impl``, and returns its replacement.
        function: Gets the calls of custom autograd functions.
        script: Takes a scripted or traced callable, and its arguments.
        checkpoint: A generator that yields once, for the forward of a block with ``use_reentrant=False``. It takes a
            `StartCheckpoint`, the block, and its arguments.
        ordinary: Takes a value that C++ code is about to get and a name for that code, and returns the value to pass.
        higher_order: Takes what compiles and runs an operator such as ``torch.cond``, and its arguments.
        ddp_output: Takes what DDP does to its module's output if it searches the graph, and that output.
    """

    module: Callable[[Any], Any]
    function: FunctionInterceptor
    script: Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]
    checkpoint: Callable[[StartCheckpoint, Any, tuple[Any, ...], dict[str, Any]], Iterator[None]]
    ordinary: Callable[[Any, str], Any]
    higher_order: Callable[[Any, tuple[Any, ...], dict[str, Any]], Any]
    ddp_output: Callable[[Callable[[Any], Any], Any], Any]

    def install(self, stack: ExitStack) -> None:
        """Patch torch until ``stack`` closes."""
        lend_attribute(stack, nn.Module, "_call_impl", self.module(nn.Module._call_impl))
        stack.enter_context(intercepting_functions(self.function))
        for kind in torch._C.ScriptFunction, torch._C.ScriptMethod:
            self._intercept_scripts(stack, kind)
        self._intercept_checkpoints(stack)
        self._intercept_assignments(stack)
        self._intercept_transforms(stack)
        self._intercept_higher_order(stack)
        self._intercept_ddp(stack)

    def _intercept_scripts(self, stack: ExitStack, kind: type) -> None:
        original = vars(kind)["__call__"]

        def call(script: Any, /, *args: Any, **kwargs: Any) -> Any:
            return self.script(partial(original, script), args, kwargs)

        lend_attribute(stack, kind, "__call__", call)

    def _intercept_checkpoints(self, stack: ExitStack) -> None:
        is_newer = hasattr(checkpoint, _NEWER_GENERATOR)
        name = _NEWER_GENERATOR if is_newer else _GENERATOR
        original = contextmanager(getattr(checkpoint, name))

        def generator(function: Any, /, *given: Any, **kwargs: Any) -> Iterator[None]:
            options, args = given[:_NUM_CHECKPOINT_OPTIONS], given[_NUM_CHECKPOINT_OPTIONS:]

            def start(block: Any, args: Any, kwargs: Any) -> Any:
                return original(block, *options, *args, **kwargs)

            return self.checkpoint(start, function, args, kwargs)

        def newer_generator(function: Any, args: Any, kwargs: Any, /, **options: Any) -> Iterator[None]:
            return self.checkpoint(partial(original, **options), function, args, kwargs)

        for module in filter(None, (checkpoint, sys.modules.get(_COMPOSABLE_CHECKPOINT))):
            lend_attribute(stack, module, name, newer_generator if is_newer else generator)

    def _intercept_assignments(self, stack: ExitStack) -> None:
        """Torch asks only the target of ``target.data = value``, and would give it a wrapper's lack of memory."""
        original = Tensor.__setattr__

        @never_compiled(callees_too=True)
        def set_attribute(tensor: Tensor, name: str, value: Any) -> None:
            original(tensor, name, self.ordinary(value, "an assignment to .data") if name == "data" else value)

        lend_attribute(stack, Tensor, "__setattr__", set_attribute)

    def _intercept_transforms(self, stack: ExitStack) -> None:
        """``vmap``, ``grad`` and the other transforms wrap their inputs in C++."""

        def wrap(original: Any, tensor: Tensor, *options: int) -> Any:
            return original(self.ordinary(tensor, "a torch.func transform"), *options)

        for module, name in (predispatch, "_add_batch_dim_impl"), (eager_transforms, "_wrap_for_grad"):
            lend_attribute(stack, module, name, partial(wrap, getattr(module, name)))

    def _intercept_higher_order(self, stack: ExitStack) -> None:
        original = higher_order_utils._hop_compile_and_call

        def compile_and_call(operator: Any, args: tuple[Any, ...], kwargs: dict[str, Any] | None = None) -> Any:
            return self.higher_order(partial(original, operator), args, kwargs or {})

        lend_attribute(stack, higher_order_utils, "_hop_compile_and_call", compile_and_call)

    def _intercept_ddp(self, stack: ExitStack) -> None:
        original: Any = distributed.DistributedDataParallel._post_forward

        def post_forward(wrapper: Any, output: Any) -> Any:
            if wrapper.find_unused_parameters or wrapper.static_graph:
                return self.ddp_output(partial(original, wrapper), output)
            return original(wrapper, output)

        lend_attribute(stack, distributed.DistributedDataParallel, "_post_forward", post_forward)


def tensors_for_ddp(output: Any) -> list[Tensor]:
    """Return the tensors from which DDP searches for used parameters. It also looks into what is no pytree."""
    return list(distributed._find_tensors(output))


def uses_fused_attention(*args: Any, **kwargs: Any) -> bool:
    """Whether torch has a kernel for this call of ``scaled_dot_product_attention``, or composes it of operators."""
    return bool(torch._fused_sdp_choice(*args, **kwargs) != torch.nn.attention.SDPBackend.MATH.value)
