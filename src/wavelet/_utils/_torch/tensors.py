"""Private parts of tensors and of operator dispatch."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload, OpOverloadPacket
from torch.nn.utils._expanded_weights import ExpandedWeight
from torch.utils import _python_dispatch, _pytree

TorchDispatchMode = _python_dispatch.TorchDispatchMode
without_subclass_overrides = torch._C.DisableTorchFunctionSubclass
tree_leaves = _pytree.tree_leaves
tree_map_only = _pytree.tree_map_only
_NO_MEMORY = "an extension reads the memory of a tensor that is not computed yet"
_GUARDS_CONSTANT_POINTERS = hasattr(torch._C, "_set_storage_data_ptr_access_error_msg")
"""Only torch's builds for CUDA can make the untyped ``const_data_ptr()`` raise too."""


class EagerDispatchMode(TorchDispatchMode):
    """A dispatch mode that is only entered in eager mode, so torch need not disable Dynamo around each operator."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


@contextmanager
def outside_all_modes() -> Iterator[None]:
    """Suspend this thread's function and dispatch modes. The overrides of tensor subclasses stay in effect."""
    with ExitStack() as stack:
        for _ in range(torch._C._len_torch_function_stack()):
            stack.enter_context(torch.overrides._pop_mode_temporarily())
        stack.enter_context(without_dispatch_modes())
        yield


def without_dispatch_modes() -> AbstractContextManager[Any]:
    """Suspend this thread's dispatch modes. Torch's own context is slow, and imports its tracers, even without any."""
    return _python_dispatch._disable_current_modes() if torch._C._len_torch_dispatch_stack() else nullcontext()


def sparse_parts(tensor: Tensor) -> list[Tensor]:
    """Return the indices and the values of a COO tensor, which need not be coalesced."""
    return [tensor._indices(), tensor._values()]


def inner_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the tensors that a subclass wraps, such as the integers and scales of a quantized weight; else none."""
    flatten = getattr(tensor, "__tensor_flatten__", None)
    return [] if flatten is None else [getattr(tensor, name) for name in flatten()[0]]


def version_of(tensor: Tensor) -> int:
    """Return the counter of in-place writes; 0 for inference tensors, which have none."""
    return 0 if tensor.is_inference() else tensor._version


def is_held_by_torch(tensor: Tensor) -> bool:
    """Whether more than its Python object refers to a tensor, as an edge of a graph does to a leaf."""
    return bool(tensor._use_count() > 1)


def base_of(tensor: Tensor) -> Tensor | None:
    """Return the tensor that this one is a view of."""
    return tensor._base


def storage_id(tensor: Tensor) -> int:
    """Return a number that identifies a strided tensor's storage, even an empty one."""
    return int(tensor.untyped_storage()._cdata)


def num_users_of_storage(tensor: Tensor) -> int:
    """Return how many tensors have a strided tensor's storage, including itself."""
    storage = tensor.untyped_storage()
    return torch._C._storage_Use_Count(storage._cdata) - 1  # the Python object of the storage counts too


def is_only_user_of_storage(tensor: Tensor) -> bool:
    """Return whether no other tensor shares a strided tensor's storage."""
    return num_users_of_storage(tensor) == 1


def is_held_only_by_python(tensor: Tensor) -> bool:
    """Return whether no native code, such as a graph or a DLPack capsule, refers to this tensor."""
    return tensor._use_count() == 1


def has_expanded_weight(operands: Iterable[Any]) -> bool:
    """Whether an operand collects per-sample gradients, and so refuses every operator but those of torch's layers."""
    return ExpandedWeight in map(type, operands)


def has_storage(tensor: Tensor) -> bool:
    """Return whether a tensor has a storage. Tensors inside ``torch.vmap`` have none."""
    return torch._C._has_storage(tensor)


_HARMLESS_OVERRIDES = frozenset({"__new__", "__init__", "__repr__", "__deepcopy__", "__reduce_ex__"})


@lru_cache(maxsize=256)  # a bound for the classes that a program makes at run time
def is_ordinary_class(kind: type) -> bool:
    """Return whether operators treat a class as they do ``Tensor``, like a subclass that only marks some weights."""
    if not issubclass(kind, torch.nn.Parameter):
        return kind is Tensor
    members = (item for base in kind.__mro__ if base not in torch.nn.Parameter.__mro__ for item in vars(base).items())
    overrides = (name for name, member in members if callable(member) or isinstance(member, (property, classmethod)))
    return not any(hasattr(Tensor, name) and name not in _HARMLESS_OVERRIDES for name in overrides)


def is_plain_memory(tensor: Tensor) -> bool:
    """Return whether C code finds a CPU tensor's values at its address and strides.

    It does not for a subclass, inside ``torch.vmap``, or where torch only notes that the values are zero or negated.
    """
    is_dense = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and tensor.is_cpu and has_storage(tensor) and not (tensor._is_zerotensor() or tensor.is_neg())


def wrapper_of(
    kind: type[Tensor], shape: tuple[int, ...], dtype: torch.dtype, device: torch.device, *, requires_grad: bool = False
) -> Any:
    """Return a tensor of a subclass that has no memory. Asking for its address raises, also in C++."""
    # Positional arguments make this call take a quarter less time. The tensor gets no strides, offset or memory format,
    # and is not pinned.
    wrapper = Tensor._make_wrapper_subclass(
        kind, shape, None, None, None, dtype, torch.strided, device, False, requires_grad
    )
    torch._C._set_throw_on_mutable_data_ptr(wrapper)  # or an extension would get a null pointer
    if _GUARDS_CONSTANT_POINTERS:
        with torch._C.DisableTorchFunction():
            torch._C._set_storage_data_ptr_access_error_msg(storage_id(wrapper), _NO_MEMORY)
    return wrapper


def relative_error(found: Tensor, wanted: Tensor) -> float:
    """Return the norm of the difference, as a share of the norm of ``wanted``."""
    return float((found - wanted).detach().norm() / wanted.detach().norm())


def safe_softmax(scores: Tensor) -> Tensor:
    """Return the softmax over the last dimension, with zeros for a row that is masked entirely, as attention has."""
    return torch._safe_softmax(scores, -1)


def schema_of(operator: Any) -> Any:
    """Return the schema of an ATen operator."""
    return operator._schema


def is_operator(func: Any) -> bool:
    """Return whether a function is one of ``torch.ops``, with or without the name of an overload."""
    return isinstance(func, (OpOverload, OpOverloadPacket))


def mutable_arguments(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[torch.Tensor]:
    """Return the tensors that a call may write to. If the operator names no overload, all of its overloads count."""
    is_packet = isinstance(operator, OpOverloadPacket)
    overloads = [getattr(operator, name) for name in operator.overloads()] if is_packet else [operator]
    written = []
    for overload in overloads:
        for position, argument in enumerate(schema_of(overload).arguments):
            if argument.alias_info is not None and argument.alias_info.is_write:
                is_positional = position < len(args) and not argument.kwarg_only
                written.append(args[position] if is_positional else kwargs.get(argument.name))
    return [leaf for leaf in tree_leaves(written) if isinstance(leaf, torch.Tensor)]
