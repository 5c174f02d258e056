"""An emulated GPU: on a machine without one, tensors say ``cuda:0`` and have real values.

Real are the device type, CUDA autocast, autograd's device thread, the errors for mixed devices, a random generator of
the device's own, and what is allocated. Kernel launches and host waits are counted. A copy to the host that does not
block arrives only at the next wait. CUDA graphs have a strict stand-in. Streams, TF32, the caching allocator and NCCL
are not emulated.

`install` cannot be undone, so tests use `tests.emulated_cuda.worker.on_cuda`, which runs them in another process.
"""

from functools import cache

from . import api, kernels
from .gpu import gpu

__all__ = ["gpu", "install"]


@cache
def install():
    """Give this process the GPU."""
    gpu.load()
    kernels.register()
    api.replace()
