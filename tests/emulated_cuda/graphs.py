"""CUDA graphs for the emulated GPU. A replay runs the captured kernels again, on the very same memory.

Nothing is computed during a capture, and the host may not wait for the GPU. A real pool hands freed memory to later
graphs. Here each such reuse that is possible fills the memory with NaN, so that a graph which relies on it fails.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass, field

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from .gpu import gpu


class Allocation:
    """Memory of a pool. It is freed with the last tensor on the device that has it."""

    def __init__(self, on_host):
        self.on_host = on_host
        self._bytes = torch.empty(0, dtype=torch.uint8, device="cpu").set_(on_host.untyped_storage())

    def lend(self):
        tensor = self.on_host
        memory = torch._C._construct_storage_from_data_pointer(
            self._bytes.data_ptr(), torch.device("cpu"), len(self._bytes)
        )
        alias = torch.empty(0, dtype=tensor.dtype, device="cpu")
        alias = gpu.adopt(alias.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride()))
        self.user = StorageWeakRef(alias.untyped_storage())
        return alias

    def spoil(self):
        with torch.inference_mode():  # which may write to the tensors of any mode
            self._bytes.fill_(255)


@dataclass
class Pool:
    allocated: set = field(default_factory=set)
    written: set = field(default_factory=set)


_POOLS = defaultdict(Pool)
graph_pool_handle = itertools.count().__next__


class CUDAGraph:
    def capture_begin(self, pool, capture_error_mode="global"):
        assert gpu.capture is None
        assert capture_error_mode == "thread_local", "a loader's pinning thread would abort the capture"
        self._pool, self._work, self._own = _POOLS[pool], [], set()
        self._free_unused()
        self._work, self._spared = [], set(self._pool.allocated)
        gpu.capture = self
        gpu.counts.captures += 1

    def allocate(self, on_host):
        allocation = Allocation(on_host)
        self._pool.allocated.add(allocation)
        self._own.add(allocation)
        return allocation.lend()

    def record(self, work):
        self._work.append(work)

    def _free_unused(self):
        freed = {allocation for allocation in self._pool.allocated if allocation.user.expired()}
        self._pool.allocated -= freed
        self._work += [allocation.spoil for allocation in freed]

    before_kernel = _free_unused

    def capture_end(self):
        self._free_unused()
        gpu.capture = None
        for allocation in self._own:
            allocation.spoil()

    def replay(self):
        assert gpu.capture is None
        for allocation in self._pool.written - self._spared - self._own:
            allocation.spoil()
        self._pool.written = (self._pool.written & self._spared) | self._own
        gpu.counts.launches += 1
        gpu.counts.replays += 1
        with torch.inference_mode(), torch._C.DisableTorchFunction(), torch.autocast("cpu", enabled=False):
            for work in self._work:
                work()
