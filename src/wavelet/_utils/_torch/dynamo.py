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
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributions import Distribution

from wavelet._utils._torch.patches import wrap_attribute

MISS = "no guards hold"
"""What a `GuardedForward` returns, without running anything, if it has no graph for a call."""
_SETTINGS = {
    "skip_nnmodule_hook_guards": False,  # or a hook that is added later would be ignored
    "specialize_float": True,  # a float would otherwise become a tensor on the host once it changes
    "optimize_ddp": False,  # inside DDP, a graph would otherwise be cut at the buckets of its gradients
    "rewrite_assert_with_torch_assert": False,  # or a failed assertion would raise another error
    "invalidate_compile_context_weakrefs": True,  # a weak reference to a weight keeps torch from swapping it
    "suppress_errors": False,
    "recompile_limit": 1024,  # the caller bounds the number of traces
    "accumulated_recompile_limit": 1024,
}
_LOGGERS = "torch._dynamo", "torch._inductor", "torch._functorch", "torch._subclasses", "torch.fx"
_QUESTIONS = frozenset({"is_compiling", "is_dynamo_compiling", "is_torchdynamo_compiling", "is_exporting"})
_STATIC_MARK = "_dynamo_static_input_type"
"""The attribute that a trace leaves on each weight."""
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
        with _unseen_by_user():
            self.run: Callable[..., Any] = torch._dynamo.run(self._function)

    def trace(self, backend: Backend, askers: set[str], block: nn.Module, *call: Any) -> None:
        """Trace a whole forward, and call what the back end returns. Raises Dynamo's error at a graph break.

        Before the back end is called, ``askers`` gets the packages that ask whether they are being compiled.
        """
        unmarked = [tensor for tensor in (*block.parameters(), *block.buffers()) if _STATIC_MARK not in vars(tensor)]
        arguments: list[Any] = []

        def noting_arguments(graph: Any, examples: Sequence[Any]) -> Callable[..., Any]:
            arguments.extend(node.meta.get("grapharg") for node in graph.graph.find_nodes(op="placeholder"))
            return backend(graph, examples)

        try:
            with _unseen_by_user(), _noting_questions(askers):
                torch.compile(self._function, backend=noting_arguments, fullgraph=True, dynamic=False)(block, *call)
        finally:
            for argument in filter(None, arguments):  # the graph's own weak references to the weights
                argument._example = None
            for tensor in unmarked:
                vars(tensor).pop(_STATIC_MARK, None)


def fused(graph: Any) -> Callable[..., Any]:
    """Return a graph as Inductor compiles it, at its first call. Its random numbers stay those of torch's kernels."""
    options = {"fallback_random": True, "triton.cudagraphs": False}
    with _unseen_by_user():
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
        # The first use of Dynamo turns these checks off for the whole process.
        stack.callback(Distribution.set_default_validate_args, Distribution._validate_args)
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        for logger in map(logging.getLogger, _LOGGERS):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL)
        try:
            yield
        finally:
            counters.clear()
            counters.update(before)


class SideEffect(NamedTuple):
    """What a traced forward does to an object that existed before it.

    Args:
        package: Where the object's class comes from. It is ``builtins`` for a list, a dict or a variable.
        stores_tensor: Whether the object gets a tensor.
    """

    package: str
    stores_tensor: bool


def changes() -> list[SideEffect]:
    """Return the side effects of the forward that is being traced. Only a back end may ask."""
    from torch._dynamo.symbolic_convert import InstructionTranslator
    from torch._dynamo.variables import TensorVariable, VariableTracker
    from torch._dynamo.variables.base import AttributeMutationExisting, ValueMutationExisting

    effects = InstructionTranslator.current_tx().output.side_effects
    found = []
    for changed in effects._get_modified_vars():
        stored: list[Any] = []
        if isinstance(changed.mutation_type, AttributeMutationExisting):
            VariableTracker.visit(stored.append, effects.store_attr_mutations.get(changed, {}))
        elif isinstance(changed.mutation_type, ValueMutationExisting):
            VariableTracker.visit(stored.append, changed)
        else:
            continue
        package = type(getattr(changed, "value", None)).__module__.partition(".")[0]
        found.append(SideEffect(package, any(issubclass(type(value), TensorVariable) for value in stored)))
    return found


@contextmanager
def _noting_questions(askers: set[str]) -> Iterator[None]:
    """Add the packages whose traced code asks whether it is being compiled, directly or through a library's helper."""
    from torch._dynamo.symbolic_convert import InstructionTranslatorBase

    def noting(call_function: Callable[..., Any]) -> Callable[..., Any]:
        def call(translator: Any, function: Any, *args: Any, **kwargs: Any) -> Any:
            target = getattr(function, "value", None) or getattr(function, "fn", None)
            if isinstance(target, FunctionType) and target.__name__ in _QUESTIONS and translator.parent:
                askers.add(translator.f_globals.get("__name__", "").partition(".")[0])
            return call_function(translator, function, *args, **kwargs)

        return call

    with ExitStack() as stack:
        wrap_attribute(stack, InstructionTranslatorBase, "call_function", noting)
        yield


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


def traced_shape(example: Tensor) -> list[int]:
    """Return the sizes that a fake tensor had in the traced call. Comparing its symbols would add guards."""
    return [size if isinstance(size, int) else size.node.hint for size in example.shape]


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
