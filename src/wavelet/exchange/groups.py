"""Creates process groups that only Wavelet uses, so that its collectives never mix with the user's."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from wavelet._utils._torch.distributed import named_group

_uses: Counter[str] = Counter()


def next_name(purpose: str, members: Sequence[int]) -> str:
    """Return an unused name that is the same on all ``members``, whatever each has done with other ranks.

    ``purpose`` is a word that becomes part of the name, such as ``"group"``.
    """
    key = f"wavelet-{purpose}-{hashlib.sha256(repr(list(members)).encode()).hexdigest()[:16]}"
    _uses[key] += 1
    return f"{key}-{_uses[key]}"


def private_group(
    like: dist.ProcessGroup | None, backend: str | None = None, timeout: timedelta | None = None
) -> dist.ProcessGroup:
    """Create another group of the ranks of ``like``, or of all ranks. Only its members call this."""
    if like is None:
        group = dist.new_group(timeout=timeout, backend=backend, group_desc="wavelet")
        assert isinstance(group, dist.ProcessGroup)  # only a rank that is no member gets something else
        return group
    members = dist.get_process_group_ranks(like)
    return named_group(next_name("group", members), members, backend, timeout)


def group_of(group: Any) -> dist.ProcessGroup | None:
    """Return the process group for a user's ProcessGroup or one-dimensional DeviceMesh, or None for all ranks.

    Raises:
        ValueError: ``group`` is neither, or this rank is not a member.
    """
    from torch.distributed.device_mesh import DeviceMesh

    if isinstance(group, DeviceMesh):
        if group.ndim != 1:
            raise ValueError(
                f"the DeviceMesh given as group has {group.ndim} dimensions: give the one of data parallelism, such as "
                "mesh['dp']."
            )
        return group.get_group()
    if group is None or isinstance(group, dist.ProcessGroup):
        return group
    if group is dist.GroupMember.NON_GROUP_MEMBER:
        raise ValueError("this rank is not in the group that was given: make the engine on its members only.")
    raise ValueError(f"group is a {type(group).__name__}: give a ProcessGroup, a DeviceMesh, or None for all ranks.")
