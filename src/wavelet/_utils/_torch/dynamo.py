"""Dynamo and Inductor for Wavelet's own programs, apart from the user's ``torch.compile``.

Dynamo keeps its cache and its limits for each code object, so each `GuardedForward` has a code object of its own.
"""

import builtins
import itertools
import logging
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn

MISS = "no guards hold"
"""What a `GuardedForward` returns, without running anything, if it has no graph for a call."""
_SETTINGS = {
    "skip_nnmodule_hook_guards": False,  # or a hook that is added later would be ignored
    "specialize_float": True,  # a float would otherwise become a tensor on the host once it changes
    "optimize_ddp": False,  # inside DDP, a graph would otherwise be cut at the buckets of its gradients
    "suppress_errors": False,
    "recompile_limit": 1024,  # the caller bounds the number of traces
    "accumulated_recompile_limit": 1024,
}
_LOGGERS = "torch._dynamo", "torch._inductor", "torch._functorch", "torch._subclasses", "torch.fx"
_numbers = itertools.count()

Backend = Callable[[Any, Sequence[Any]], Callable[..., Any]]
"""Takes a traced graph and its example inputs, and returns what runs in the graph's place."""


def _call_forward(block: nn.Module, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if not torch.compiler.is_dynamo_compiling():
        return MISS
    return block.forward(*args, **kwargs) if method is None else method(block, *args, **kwargs)


class GuardedForward:
    """The traced forwards of some modules, of which Dynamo's guards choose one for each call.

    Attributes:
        run: Takes a module, a method of it or None for its forward, and the arguments. It calls what the back end has
            returned for the graph whose guards hold, then repeats the method's side effects, and returns its result.
            It never traces, and may return `MISS`.
    """

    def __init__(self) -> None:
        name = f"wavelet_block_{next(_numbers)}"
        scope = {"torch": torch, "MISS": MISS, "__name__": name, "__builtins__": builtins}
        self._function = FunctionType(_call_forward.__code__.replace(co_name=name), scope)
        self.run: Callable[..., Any] = torch._dynamo.run(self._function)

    def trace(self, backend: Backend, *call: Any) -> None:
        """Trace a whole forward, and call what the back end returns. Raises Dynamo's error at a graph break."""
        with _unseen_by_user():
            torch.compile(self._function, backend=backend, fullgraph=True, dynamic=False)(*call)


def fused(graph: Any) -> Callable[..., Any]:
    """Return a graph as Inductor compiles it, at its first call. Its random numbers stay those of torch's kernels."""
    options = {"fallback_random": True, "triton.cudagraphs": False}
    compiled = torch.compile(graph.forward, fullgraph=True, dynamic=False, options=options)  # type: ignore[arg-type]

    def call(*inputs: Any) -> Any:
        with _unseen_by_user():
            return compiled(*inputs)

    return call


@contextmanager
def _unseen_by_user() -> Iterator[None]:
    """Compile under our settings, and leave no count, warning or log line."""
    counters = torch._dynamo.utils.counters
    before = {name: counts.copy() for name, counts in counters.items()}
    with ExitStack() as stack:
        stack.enter_context(torch._dynamo.config.patch(_SETTINGS))
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        for logger in map(logging.getLogger, _LOGGERS):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL)
        try:
            yield
        finally:
            counters.clear()
            counters.update(before)


def stores_tensors() -> bool:
    """Whether the forward that is being traced puts a tensor into an older object. Only a back end may ask."""
    from torch._dynamo.symbolic_convert import InstructionTranslator
    from torch._dynamo.variables import TensorVariable, VariableTracker
    from torch._dynamo.variables.base import AttributeMutationExisting, ValueMutationExisting

    effects = InstructionTranslator.current_tx().output.side_effects
    stored: list[Any] = []
    for changed in effects._get_modified_vars():
        if isinstance(changed.mutation_type, AttributeMutationExisting):
            VariableTracker.visit(stored.append, effects.store_attr_mutations.get(changed, {}))
        elif isinstance(changed.mutation_type, ValueMutationExisting):
            VariableTracker.visit(stored.append, changed)
    return any(issubclass(type(value), TensorVariable) for value in stored)


def draws_in_python() -> bool:
    """Whether the forward that is being traced calls Python's ``random``, which Dynamo repeats before the graph."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return bool(InstructionTranslator.current_tx().output.random_calls)


def may_compile() -> bool:
    """Whether nobody has turned the compiler off, or told it how to treat a new call."""
    return not torch._dynamo.config.disable and torch._dynamo.eval_frame._stance.stance == "default"


def mark_as_varying(tensor: Tensor, dim: int) -> None:
    """Let the next trace give a size a symbol, unless the code fixes that size."""
    torch._dynamo.maybe_mark_dynamic(tensor, dim)


def example_of(node: Any) -> Any:
    """Return what a node of a traced graph computes: a fake tensor, a symbolic number, a container, or None."""
    return node.meta.get("example_value")


def is_data_dependent(node: Any) -> bool:
    """Whether the host must read a tensor to run a node, as for ``item`` or ``nonzero``."""
    return bool(node.meta.get("unbacked_bindings"))


def expression_of(size: Any) -> Any:
    """Return a size as an integer if it is fixed, and otherwise as an expression of symbols that can be compared."""
    if isinstance(size, int):
        return size
    expression = size.node.expr
    return int(expression) if expression.is_number else expression


def memory_of(example: Tensor) -> int:
    """Return what identifies the memory of a fake tensor, which its aliases share."""
    return int(example.untyped_storage()._cdata)


def is_operator_of_torch(target: Any) -> bool:
    """Whether a node's function is torch's or Python's own, and so has no effect that the graph does not show."""
    if isinstance(target, (torch._ops.OpOverload, torch._ops.OpOverloadPacket)):
        return str(target).startswith("aten.")
    module = getattr(target, "__module__", None) or ""
    is_known = module.partition(".")[0] in ("torch", "_operator", "math", "builtins")
    is_opaque = isinstance(target, torch._ops.OperatorBase) or module.startswith(("torch.distributed", "torch._dynamo"))
    return is_known and not is_opaque
