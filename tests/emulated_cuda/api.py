"""The functions of ``torch.cuda`` for the emulated GPU."""

import time
from contextlib import nullcontext
from types import SimpleNamespace

import torch

from . import graphs
from .gpu import gpu

_BYTES = 80 * 2**30
PROPERTIES = SimpleNamespace(name="emulated GPU", total_memory=_BYTES, major=8, minor=0, multi_processor_count=108)
"""Those of an A100. A test may patch them to get another GPU's."""


class Stream:
    """All streams are one."""

    def __init__(self, *_, **__):
        pass

    def wait_stream(self, other):
        pass

    wait_event = wait_stream

    def synchronize(self):
        gpu.wait()


class Event:
    def __init__(self, **_):
        self._time = 0.0

    def record(self, stream=None):
        self._time = time.perf_counter()

    def query(self):
        return not gpu.arriving

    def synchronize(self):
        gpu.wait()

    def elapsed_time(self, other):
        return 1000 * (other._time - self._time)


def _clone(storage):
    """Without a driver, torch cannot construct a storage on the device by itself."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()


def replace():
    torch.UntypedStorage.clone = _clone
    only_stream = torch.Stream(stream_id=0, device_index=0, device_type=1)  # the type is CUDA
    torch.Tensor.record_stream = lambda tensor, _: torch._C.TensorBase.record_stream(tensor, only_stream)
    answers = {
        **dict.fromkeys(("_lazy_init", "set_device", "empty_cache")),
        **dict.fromkeys(("is_available", "is_initialized"), True),
        **dict.fromkeys(("stream", "device"), nullcontext()),
        **dict.fromkeys(("current_stream", "default_stream"), Stream()),
        "device_count": 1,
        "current_device": 0,
        "memory_stats": {"num_alloc_retries": 0},
        "is_current_stream_capturing": False,
        "get_allocator_backend": "native",
        "get_device_name": PROPERTIES.name,
        "get_device_capability": (PROPERTIES.major, PROPERTIES.minor),
        "get_device_properties": PROPERTIES,
    }
    functions = {
        **{key: lambda *_, answer=answer, **__: answer for key, answer in answers.items()},
        **dict.fromkeys(("memory_allocated", "memory_reserved"), lambda *_: gpu.native.allocated_bytes()),
        **dict.fromkeys(("max_memory_allocated", "max_memory_reserved"), lambda *_: gpu.native.peak_bytes()),
        "reset_peak_memory_stats": lambda *_: gpu.native.reset_peak(),
        "mem_get_info": lambda *_: (_BYTES - gpu.native.allocated_bytes(), _BYTES),
        "synchronize": lambda *_: gpu.wait(),
        "is_bf16_supported": lambda including_emulation=True: including_emulation or PROPERTIES.major >= 8,
        "Stream": Stream,
        "Event": Event,
        "CUDAGraph": graphs.CUDAGraph,
        "graph_pool_handle": graphs.graph_pool_handle,
    }
    torch._C._cuda_clearCublasWorkspaces = lambda: None
    vars(torch.cuda).update(functions, _initialized=True, default_generators=(gpu.generator,))
    vars(torch.cuda.random).update({key: each for key, each in functions.items() if key in vars(torch.cuda.random)})
