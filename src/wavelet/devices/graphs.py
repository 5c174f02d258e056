"""CUDA graphs that share a pool of memory, and the position of a GPU's random generator."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NamedTuple

import torch

from wavelet._utils._torch.cuda_graphs import release_cublas_workspaces
from wavelet._utils.garbage import without_collections

_MAX_RESERVED_SHARE = 0.9
"""The share of a GPU's memory up to which a pool may grow. The rest is for the driver and the graphs."""


class GraphPool:
    """Captures graphs on one pool. A graph may overwrite all of the pool that was free while it was captured."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._handle = torch.cuda.graph_pool_handle()
        self._first: torch.cuda.CUDAGraph | None = None

    def capture[Result](self, work: Callable[[], Result]) -> tuple[torch.cuda.CUDAGraph, Result]:
        """Record the kernels of ``work`` without running them, and return their graph with its result.

        ``torch.cuda.graph`` would wait for the GPU, and empty the allocator's cache, for each graph.
        """
        graph = torch.cuda.CUDAGraph()
        # A workspace that outlives its graph would be shared with the next, and be freed with either.
        release_cublas_workspaces()
        # A collection could destroy an old graph, whose calls to CUDA would end the capture.
        with torch.cuda.stream(_capture_stream(self.device)), without_collections():
            # Other threads, such as the one that pins a loader's batches, may go on using CUDA.
            graph.capture_begin(self._handle, capture_error_mode="thread_local")
            try:
                result = work()
            except BaseException:
                with suppress(RuntimeError):
                    graph.capture_end()
                raise
            finally:
                release_cublas_workspaces()
            graph.capture_end()
        self._first = self._first or graph  # torch gives a pool up for good once it has no graph
        return graph, result


@cache
def _capture_stream(device: torch.device) -> torch.cuda.Stream:
    """The default stream cannot capture. A pool's memory serves only the stream that has allocated it."""
    return torch.cuda.Stream(device)


def has_room(device: torch.device, num_bytes: int) -> bool:
    """Whether a new pool of this size leaves the process as much memory as it has ever needed."""
    total = torch.cuda.get_device_properties(device).total_memory
    return bool(torch.cuda.max_memory_allocated(device) + num_bytes <= _MAX_RESERVED_SHARE * total)


def is_on_default_stream(device: torch.device) -> bool:
    """Whether this is the current device, and this thread launches on its default stream."""
    is_current = device.index == torch.cuda.current_device()
    return is_current and torch.cuda.current_stream(device) == torch.cuda.default_stream(device)


def kernel_choices() -> tuple[object, ...]:
    """Return the global settings by which torch chooses its kernels, and which a graph freezes."""
    cuda, cudnn = torch.backends.cuda, torch.backends.cudnn
    attention = cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), cuda.cudnn_sdp_enabled()
    reductions = cuda.matmul.allow_bf16_reduced_precision_reduction, cuda.matmul.allow_fp16_reduced_precision_reduction
    precisions = cuda.matmul.fp32_precision, cudnn.conv.fp32_precision  # type: ignore[attr-defined]
    determinism = cudnn.deterministic, torch.are_deterministic_algorithms_enabled()
    return *attention, *reductions, *precisions, *determinism, cudnn.enabled


class RandomPosition(NamedTuple):
    """The state of a GPU's generator. Its numbers follow from a seed and an offset, which the host keeps."""

    generator: torch.Generator
    seed: int
    offset: int

    @classmethod
    def of(cls, device: torch.device) -> RandomPosition:
        """Return the present state."""
        generator = torch.cuda.default_generators[device.index]
        return cls(generator, generator.initial_seed(), generator.get_offset())

    @classmethod
    def reserve(cls, device: torch.device, count: int) -> RandomPosition:
        """Return the present state, and advance the offset by ``count``."""
        position = cls.of(device)
        position.generator.set_offset(position.offset + count)
        return position

    @contextmanager
    def revisited(self) -> Iterator[None]:
        """Draw from this state, and afterwards continue as if nothing had been drawn."""
        generator = self.generator
        seed, offset = generator.initial_seed(), generator.get_offset()
        generator.manual_seed(self.seed).set_offset(self.offset)
        try:
            yield
        finally:
            generator.manual_seed(seed).set_offset(offset)
