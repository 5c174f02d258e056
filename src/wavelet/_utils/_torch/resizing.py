"""Noticing code that frees a tensor's memory and allocates it again, as libraries that shard or offload weights do.

No mode sees that, and the new memory holds arbitrary values until the library has filled it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from torch import UntypedStorage

from wavelet._utils._torch.patches import NoticingPatch
from wavelet._utils.blame import delegate


def noticing_resizes(notice: Callable[[int], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with the id of each storage that this thread resizes, as `storage_id` gives it."""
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
