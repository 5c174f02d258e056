"""Tells whether a living tensor shares a weight's memory, or only garbage does.

A trial that fails in a check or an audit leaves its exception in a reference cycle, whose frames hold views of all
weights. Python may not collect that cycle for thousands of steps.
"""

from __future__ import annotations

import gc

from torch import Tensor

from wavelet._utils._torch.tensors import is_only_user_of_storage


class StorageUsers:
    """Collects the garbage before it reports a tensor's memory as shared.

    A collection can take as long as a step, and cannot free a view that the user keeps. So while collections do not
    help, they run only at the 1st, 2nd, 4th and 8th finding of shared memory, and so on.
    """

    def __init__(self) -> None:
        self._num_findings = 0  # since the last collection that helped

    def has_other_user(self, tensor: Tensor) -> bool:
        """Return whether another tensor or an array shares the memory of ``tensor``."""
        if is_only_user_of_storage(tensor):
            return False
        self._num_findings += 1
        is_collection_due = self._num_findings.bit_count() == 1
        if not is_collection_due:
            return True
        gc.collect()
        if not is_only_user_of_storage(tensor):
            return True
        self._num_findings = 0
        return False
