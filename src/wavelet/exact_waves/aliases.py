"""Finds the tensors that share a weight's memory, such as those of a ``state_dict()`` that the script has kept.

Under DDP they show each new value of the weight, so they must wait for its update too. Torch counts the users of a
storage but does not list them, so they are looked for among Python's objects, once for each new count.
"""

import gc
from collections import defaultdict
from collections.abc import Sequence

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.addresses import has_known_address
from wavelet._utils._torch.copy_on_write import storage_id_of
from wavelet._utils._torch.foreign_memory import has_borrowed_memory
from wavelet._utils._torch.tensors import is_held_only_by_python, is_plain_memory, num_users_of_storage

_found = WeakIdKeyDictionary()
"""The keys are the aliases that earlier searches have found."""
_unexplained = WeakIdKeyDictionary()
"""For each tensor whose aliases the last search could not all find, the number of users that it had."""


def aliases_of(tensors: Sequence[Tensor]) -> dict[int, list[Tensor] | None]:
    """For each tensor with shared memory, by its id, return all aliases; None if any user of it cannot be withheld."""
    exposed: dict[int, list[Tensor] | None] = {id(tensor): None for tensor in tensors if _is_seen_outside_torch(tensor)}
    shared = [tensor for tensor in tensors if num_users_of_storage(tensor) > 1]
    if not shared:
        return exposed
    aliases = _known_aliases(shared)
    unknown = [tensor for tensor in shared if aliases[id(tensor)] is None]
    if any(_unexplained.get(tensor) != num_users_of_storage(tensor) for tensor in unknown):
        _search(shared)
        aliases = _known_aliases(shared)
        for tensor in shared:
            _unexplained[tensor] = num_users_of_storage(tensor) if aliases[id(tensor)] is None else None
    return aliases | exposed


def _is_seen_outside_torch(tensor: Tensor) -> bool:
    """Whether the script can read the memory through something that has no tensor of its own, and so is not counted."""
    # A DLPack capsule holds the tensor itself. So does a view, and so does autograd if the tensor is a weight.
    is_in_capsule = not (tensor.requires_grad or is_held_only_by_python(tensor) or num_users_of_storage(tensor) > 1)
    return is_in_capsule or has_borrowed_memory(tensor) or has_known_address(tensor)


def _search(tensors: Sequence[Tensor]) -> None:
    storages = set(map(storage_id_of, tensors))
    for other in gc.get_objects():
        if type(other) is Tensor and is_plain_memory(other) and storage_id_of(other) in storages:
            _found[other] = None


def _known_aliases(tensors: Sequence[Tensor]) -> dict[int, list[Tensor] | None]:
    written = set(map(id, tensors))  # each of these waits for a bucket of its own, and cannot wait for another's too
    by_storage = defaultdict(list)
    for other in [other for other in _found if id(other) not in written]:
        if type(other) is Tensor and other.grad_fn is None and is_held_only_by_python(other):
            by_storage[storage_id_of(other)].append(other)
    aliases: dict[int, list[Tensor] | None] = {}
    for tensor in tensors:
        others = by_storage[storage_id_of(tensor)]
        is_exposed = not tensor.untyped_storage().resizable()  # as after NumPy has got its address
        aliases[id(tensor)] = others if len(others) + 1 == num_users_of_storage(tensor) and not is_exposed else None
    return aliases
