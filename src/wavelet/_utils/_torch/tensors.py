"""Private parts of tensors and of operator dispatch."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch._ops import OpOverload, OpOverloadPacket
from torch._prims_common import suggest_memory_format
from torch.utils import _python_dispatch, _pytree

from wavelet._utils._torch.patches import NoticingPatch
from wavelet._utils.blame import delegate

TorchDispatchMode = _python_dispatch.TorchDispatchMode
without_subclass_overrides = torch._C.DisableTorchFunctionSubclass
without_dispatch_modes = _python_dispatch._disable_current_modes
tree_leaves = _pytree.tree_leaves
tree_map_only = _pytree.tree_map_only
suggested_layout = suggest_memory_format
"""Returns the memory format that torch's kernels infer for a tensor, and use for their results."""
GROUPED_PRODUCT = torch._grouped_mm
"""The operator behind ``F.grouped_mm``. Its argument ``offs`` gives the row at which each group ends."""
_BYTE = torch.zeros((), dtype=torch.int8, device="cpu")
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
        if torch._C._len_torch_dispatch_stack():
            stack.enter_context(without_dispatch_modes())
        yield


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


def watch_for_writes(tensor: Tensor) -> Callable[[], bool]:
    """Return a function that tells whether a tensor has been written since. It does not keep the tensor's memory."""
    with without_dispatch_modes():
        alias = tensor.detach()
        alias.data = tensor.new_empty(0)  # it still shares the counter of writes
    version = version_of(alias)
    return lambda: version_of(alias) != version


def base_of(tensor: Tensor) -> Tensor | None:
    """Return the tensor that this one is a view of."""
    return tensor._base


def storage_id(tensor: Tensor) -> int:
    """Return a number that identifies a strided tensor's storage, even an empty one."""
    return int(tensor.untyped_storage()._cdata)


def is_only_user_of_storage(tensor: Tensor) -> bool:
    """Return whether no other tensor shares a strided tensor's storage."""
    storage = tensor.untyped_storage()
    num_users = torch._C._storage_Use_Count(storage._cdata) - 1  # the Python object of the storage counts too
    return num_users == 1


def has_storage(tensor: Tensor) -> bool:
    """Return whether a tensor has a storage. Tensors inside ``torch.vmap`` have none."""
    return torch._C._has_storage(tensor)


def is_plain_memory(tensor: Tensor) -> bool:
    """Return whether C code finds a CPU tensor's values at its address and strides.

    It does not for a subclass, inside ``torch.vmap``, or where torch only notes that the values are zero or negated.
    """
    is_dense = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and tensor.is_cpu and has_storage(tensor) and not (tensor._is_zerotensor() or tensor.is_neg())


def lacks_memory(tensor: Tensor) -> bool:
    """Return whether a tensor is a wrapper of ``torch.func``, or only stands for zeros, as a missing tangent does."""
    return not has_storage(tensor) or tensor._is_zerotensor()


def is_last_held_elsewhere(leaves: list[Tensor]) -> bool:
    """Return whether Python code refers to the graph leaf ``leaves[-1]`` from anywhere but this list.

    Whether the graph's own reference counts depends on the version of torch, so a new leaf serves for comparison.
    """
    with torch.enable_grad():
        unheld = [torch.zeros((), device="cpu", requires_grad=True)]
        _graph = unheld[-1].clone()
    return sys.getrefcount(leaves[-1]) > sys.getrefcount(unheld[-1])


def is_python_integer(scalar: Tensor) -> bool:
    """Return whether the tensor is a Python integer that torch has wrapped, and so takes the other operand's dtype."""
    return scalar.dtype == torch.int64 and torch.result_type(scalar, _BYTE) == torch.int8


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


def reshaped_in_place(tensor: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Give a tensor that nothing else holds another shape, without making the result a view."""
    result: Tensor = torch.ops.aten._unsafe_view(tensor, shape)
    return result


def safe_softmax(scores: Tensor) -> Tensor:
    """Return the softmax over the last dimension, with zeros for a row that is masked entirely, as attention has."""
    return torch._safe_softmax(scores, -1)


def is_higher_order(operator: Any) -> bool:
    """Return whether an operator takes functions as arguments, as ``torch.cond`` does. It has no schema."""
    return isinstance(operator, torch._ops.HigherOrderOperator)


def is_custom_operator(operator: Any) -> bool:
    """Return whether something is an operator of ``torch.ops`` that a library has registered."""
    is_operator = isinstance(operator, (torch._ops.OpOverload, torch._ops.OpOverloadPacket))
    return is_operator and not str(operator).startswith("aten.")


def unknown_higher_order(error: object) -> str:
    """Return the higher-order operator that an error of torch 2.8 names as unsupported by a mode, or an empty string.

    Later versions pass such an operator to the mode instead of raising.
    """
    is_candidate = isinstance(error, NotImplementedError)
    found = re.match(r"There was no rule registered for HOP (\w+)", str(error)) if is_candidate else None
    return found[1] if found else ""


def schema_of(operator: Any) -> Any:
    """Return the schema of an ATen operator."""
    return operator._schema


def dispatch_modes() -> list[TorchDispatchMode]:
    """Return the dispatch modes that this thread has entered."""
    from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

    return _get_current_dispatch_mode_stack()


def noticing_resizes(notice: Callable[[int], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with the id of each storage that this thread resizes, as `storage_id` gives it.

    Libraries that shard or offload weights free a tensor's memory and allocate it again. No mode sees that, and the new
    memory holds arbitrary values until the library has filled it.
    """
    return _PATCH.reporting_to(notice)


def _install(stack: ExitStack) -> None:
    inherited = UntypedStorage.resize_  # from a class that is written in C, and so cannot be changed

    def resize_(storage: Any, size: int) -> Any:
        for notice in _PATCH.listeners:
            notice(storage._cdata)
        return delegate(inherited, storage, size)

    setattr(UntypedStorage, "resize_", resize_)  # noqa: B010
    stack.callback(delattr, UntypedStorage, "resize_")


_PATCH = NoticingPatch("resizing", _install)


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
