"""Undoes what a rehearsal writes to tensors that are older than it, such as the weights of a momentum encoder.

1. A function mode sees each of torch's calls, and notes which memory is new.
2. Before the first write to any other memory, it copies that to the host, outside of torch's allocator, so that no
   measurement counts the copy. Before ``.data`` is assigned, it keeps the earlier memory.
3. Overwriting a whole tensor that nothing has read yet is not undone. The real call either repeats that, or relies on
   it, as when a flag outside the model says that a teacher has been initialized.

For example, ``key.data.mul_(0.9).add_(query.data, alpha=0.1)`` has ``key`` copied once, and ``hidden.relu_()`` nothing.
"""

import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import numpy
import torch
from torch import Tensor, UntypedStorage, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.ambient import Bystander, dynamo_callback, never_compiled
from wavelet._utils._torch.copy_on_write import num_other_users
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet._utils._torch.interception import outside_transforms, without_modes
from wavelet._utils._torch.tensors import has_storage, inner_tensors, without_dispatch_modes
from wavelet._utils._torch.wrappers import is_called_by_fsdp
from wavelet.model.module_contents import Withheld
from wavelet.model.writes import as_sequence, has_own_storage, implicitly_written, targets_of

_SET_DATA = Tensor.data.__set__  # type: ignore[attr-defined]
_OVERWRITING = frozenset(
    "copy_ _foreach_copy_ fill_ zero_ normal_ uniform_ constant_ kaiming_uniform_".split()  # noqa: SIM905
)
"""The names of functions that give their targets values which do not depend on the earlier ones."""
_ASKING_FOR_FACTS = frozenset("__get__ __len__ size dim numel stride is_floating_point".split())  # noqa: SIM905
"""The names of functions that read none of a tensor's values. ``__get__`` stands for all its properties."""


class Written:
    """The memory that was written, and the tensors whose ``.data`` was assigned. It keeps neither alive."""

    def __init__(self) -> None:
        self.storages: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()
        self.assigned: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()

    def __bool__(self) -> bool:
        return bool(self.storages or self.assigned)

    def __contains__(self, tensor: Tensor) -> bool:
        return id(tensor) in self.assigned or any(storage in self.storages for storage in _storages_of([tensor]))

    def update(self, other: Written) -> None:
        """Add what ``other`` holds."""
        self.storages.update(other.storages)
        self.assigned.update(other.assigned)


class WriteLog(TorchFunctionMode, Bystander):
    """Keeps the earlier values of all that is written while it is active, for `undo`.

    Args:
        restored: Tensors that the caller restores by itself.

    Attributes:
        written: All that `undo` restores.
        num_weight_writes: The number of calls that have written to a parameter, of whichever module.
    """

    def __init__(self, restored: Iterable[Tensor] = ()) -> None:
        self.written = Written()
        self.num_weight_writes = 0
        self._restored = {id(tensor): tensor for tensor in restored}
        self._ignored = weakref.WeakSet(_storages_of(self._restored.values()))
        self._weights: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()
        self._read: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()
        self._copies: weakref.WeakKeyDictionary[UntypedStorage, Tensor] = weakref.WeakKeyDictionary()
        self._earlier_data: list[tuple[Tensor, Tensor]] = []

    @never_compiled(callees_too=False)
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling() or dynamo_callback():
            return func(*args, **(kwargs or {}))
        kwargs = with_dropped_arguments(func, kwargs)
        name = getattr(func, "__name__", "")
        operands = [operand for value in (*args, *kwargs.values()) for operand in as_sequence(value)]
        with without_modes():
            self._weights.update(_storages_of(operand for operand in operands if isinstance(operand, nn.Parameter)))
            if func == _SET_DATA:
                self._before_assignment(*args)
            named = *targets_of(func, args, kwargs), *implicitly_written(func, args, kwargs)
            targets = [target for target in named if isinstance(target, Tensor)]
            if targets:
                overwritten = set(map(id, filter(_fills_its_memory, targets))) if name in _OVERWRITING else set()
                self._read.update(_storages_of(each for each in (*operands, *targets) if id(each) not in overwritten))
                self._before_write(targets)
        result = func(*args, **kwargs)
        with without_modes():
            given, returned = set(_storages_of(operands)), set(_storages_of(as_sequence(result)))
            self._ignored.update(returned - given)
            is_view = bool(returned) and returned <= given
            if not (is_view or targets or name in _ASKING_FOR_FACTS or func == _SET_DATA):
                self._read.update(given)
        return result

    def expect(self, written: Written) -> None:
        """Keep what earlier rehearsals have written, since compiled code may write it again without being seen."""
        with without_modes():
            for tensor in written.assigned.values():
                self._keep_data(tensor)
            for storage in written.storages:
                self._keep_values(storage)

    def undo(self) -> None:
        """Restore the values in the memory that held them."""
        with without_modes(), without_dispatch_modes(), outside_transforms():
            for tensor, data in self._earlier_data:
                tensor.data = data
            for storage, copy in self._copies.items():
                if storage.nbytes() == len(copy):
                    _bytes_of(storage).copy_(copy)
        self._earlier_data.clear()
        self._copies.clear()

    def _before_assignment(self, tensor: Tensor, data: Tensor) -> None:
        old = set(_storages_of([tensor]))
        # ``module.to`` assigns too. A conversion is made once and for all, and one that is not needed changes nothing.
        is_conversion = (tensor.dtype, tensor.device) != (data.dtype, data.device) or old == set(_storages_of([data]))
        is_new = all(storage in self._ignored for storage in old) and id(tensor) not in self.written.assigned
        if is_conversion or is_new or id(tensor) in self._restored or is_called_by_fsdp():
            return
        was_read = any(storage in self._read for storage in old)
        # Another tensor can still read the old memory, or swap it back in.
        may_be_read = not has_own_storage(tensor) or num_other_users(tensor) > 0
        if id(tensor) in self.written.assigned or was_read or may_be_read:
            self.num_weight_writes += isinstance(tensor, nn.Parameter)
            self._keep_data(tensor)
        else:  # the new memory stays, so later writes to it must be undone
            self._ignored.difference_update(_storages_of([data]))

    def _before_write(self, targets: list[Tensor]) -> None:
        leaves = (target for target in targets if target.grad_fn is None)
        old = [storage for storage in _storages_of(leaves) if storage in self._read and storage not in self._ignored]
        if old and not is_called_by_fsdp():  # which fills the memory of the weights that it gathers
            self.num_weight_writes += any(storage in self._weights for storage in old)
            for storage in old:
                self._keep_values(storage)

    def _keep_data(self, tensor: Tensor) -> None:
        if id(tensor) not in self.written.assigned:
            self.written.assigned[id(tensor)] = tensor
            self._earlier_data.append((tensor, tensor.data))

    def _keep_values(self, storage: UntypedStorage) -> None:
        if storage in self._copies or not storage.nbytes() or storage.device.type == "meta":
            return
        self.written.storages.add(storage)
        with without_dispatch_modes(), outside_transforms(), torch.inference_mode(False):
            copy = torch.from_numpy(numpy.empty(storage.nbytes(), numpy.uint8))
            self._copies[storage] = copy.copy_(_bytes_of(storage))


def _storages_of(values: Iterable[Any]) -> Iterator[UntypedStorage]:
    """Yield the memory of the dense tensors among some values, and of those inside sharded or quantized ones."""
    for value in values:
        if has_own_storage(value):
            yield value.untyped_storage()
        elif not isinstance(value, Tensor) or isinstance(value, Withheld) or is_lazy(value):
            continue
        elif inner := inner_tensors(value):
            yield from _storages_of(inner)
        elif isinstance(value, nn.Parameter) and value.layout == torch.strided and has_storage(value):
            yield value.untyped_storage()


def _fills_its_memory(target: Tensor) -> bool:
    return has_own_storage(target) and 0 not in target.stride() and target.nbytes == target.untyped_storage().nbytes()


def _bytes_of(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
