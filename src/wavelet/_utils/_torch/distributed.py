"""Private parts of `torch.distributed`."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from wavelet._utils._torch.patches import lend_attribute


def default_store() -> Any:
    """Return the key-value store of the default process group."""
    return dist.distributed_c10d._get_default_store()


def default_timeout(group: dist.ProcessGroup | None = None) -> timedelta | None:
    """Return the timeout of the collectives of a group, or of the default one; None if no backend exposes it."""
    world: Any = group or dist.group.WORLD
    options = (getattr(world._get_backend(device), "options", None) for device in world._device_types)
    return max((option._timeout for option in options if hasattr(option, "_timeout")), default=None)  # type: ignore[union-attr]


def before_destruction(stack: ExitStack, notice: Callable[[], None]) -> None:
    """Until ``stack`` closes, call ``notice`` before the default group is destroyed, and with it all others.

    A script may have imported ``destroy_process_group`` by its name, so this patches the first call that it makes.
    """
    original = dist.ProcessGroup._has_hooks

    def has_hooks(group: dist.ProcessGroup) -> bool:
        if group is dist.group.WORLD:
            notice()
        return original(group)

    lend_attribute(stack, dist.ProcessGroup, "_has_hooks", has_hooks)


def broadcast_coalesced(tensors: Sequence[torch.Tensor]) -> None:
    """Give all ranks the tensors of rank 0, as DDP does with buffers. A graph that has saved them stays valid."""
    with torch.no_grad(), torch.autograd._unsafe_preserve_version_counter(tuple(tensors)):  # type: ignore[attr-defined]
        dist._broadcast_coalesced(dist.group.WORLD, list(tensors), 250 * 2**20, 0)  # type: ignore[attr-defined,arg-type]


def named_group(name: str, members: list[int], backend: str | None, timeout: timedelta | None) -> dist.ProcessGroup:
    """Create a process group on its members alone, under a name that they agree on.

    ``new_group(use_local_synchronization=True)`` cannot do this safely. Its name depends on how many groups each member
    has, from torch 2.14 on it advances a counter that all ranks must agree on, and if the default group is bound to a
    device it splits NCCL's communicator, which all ranks must join.
    """
    c10d: Any = dist.distributed_c10d
    world, kind = c10d._get_default_group(), dist.Backend(backend or dist.get_backend())
    device, world.bound_device_id = world.bound_device_id, None
    try:
        group: dist.ProcessGroup = c10d._new_process_group_helper(
            len(members),
            members.index(dist.get_rank()),
            members,
            kind,
            default_store(),
            name,
            timeout=timeout or c10d._get_default_timeout(kind),
            group_desc="wavelet",
        )[0]
    finally:
        world.bound_device_id = device
    c10d._world.pg_group_ranks[group] = {rank: index for index, rank in enumerate(members)}
    return group
