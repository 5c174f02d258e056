"""Noticing code that frees a tensor's memory and allocates it again, as libraries that shard or offload weights do.

No mode sees that, and the new memory holds arbitrary values until the library has filled it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import UntypedStorage

from wavelet._utils._torch.patches import Patch
from wavelet._utils.blame import delegate

_local = threading.local()


@contextmanager
def noticing_resizes(notice: Callable[[int], object]) -> Iterator[None]:
    """Call ``notice`` with the id of each storage that this thread resizes, as `storage_id` gives it."""
    outer = getattr(_local, "notices", ())
    _local.notices = (*outer, notice)
    try:
        with _PATCH.applied():
            yield
    finally:
        _local.notices = outer


def _install(stack: ExitStack) -> None:
    inherited = UntypedStorage.resize_  # from a class that is written in C, and so cannot be changed

    def resize_(storage: Any, size: int) -> Any:
        for notice in getattr(_local, "notices", ()):
            notice(storage._cdata)
        return delegate(inherited, storage, size)

    setattr(UntypedStorage, "resize_", resize_)  # noqa: B010
    stack.callback(delattr, UntypedStorage, "resize_")


_PATCH = Patch("resizing", _install)
