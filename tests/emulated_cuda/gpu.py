"""The state of the emulated GPU: its memory, its random generator, and what it has counted."""

import ctypes
import hashlib
import os
import subprocess
import tempfile
import traceback
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import torch

_TORCH = Path(torch.__file__).parent


@dataclass
class Counts:
    """``waits`` are by calling line, ``operations`` are those of matrix products, and ``peak`` is in bytes."""

    waits: Counter = field(default_factory=Counter)
    launches: int = 0
    operations: int = 0
    peak: int = 0
    captures: int = 0
    replays: int = 0


class Generator:
    """As on a GPU, the numbers follow from a seed and an offset."""

    def __init__(self):
        self.manual_seed(0)

    def manual_seed(self, seed):
        self._seed, self._offset = seed % 2**64, 0
        return self

    def initial_seed(self):
        return self._seed

    def get_offset(self):
        return self._offset

    def set_offset(self, offset):
        assert offset % 4 == 0
        self._offset = offset
        return self

    def get_state(self):
        return torch.tensor([self._seed, self._offset], dtype=torch.uint64, device="cpu").view(torch.uint8)

    def set_state(self, state):
        self._seed, self._offset = state.view(torch.uint64).tolist()
        return self

    def next_seed(self):
        self._offset += 4
        return hash((self._seed, self._offset // 2**32, self._offset % 2**32)) % 2**63


class Gpu:
    def __init__(self):
        self.counts, self.generator = Counts(), Generator()
        self.capture = None
        self.arriving = []
        self.failed_assertion = ""

    def load(self):
        self.native = ctypes.CDLL(_built(Path(__file__).with_name("native.cpp")))
        self.native.allocated_bytes.restype = self.native.peak_bytes.restype = ctypes.c_int64
        self.native.install()

    def adopt(self, tensor):
        """Move a new CPU tensor here, without a copy."""
        self.native.adopt(ctypes.c_void_p(tensor._cdata))
        return tensor

    def require_alive(self):
        """After a kernel has failed an assertion, CUDA fails every call until the process ends."""
        if self.failed_assertion:
            raise RuntimeError(f"CUDA error: device-side assert triggered, by {self.failed_assertion}")

    def wait(self):
        """The host waits until the device is idle."""
        self.require_alive()
        if self.capture is not None:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        places = (f"{frame.f_code.co_filename}:{line}" for frame, line in traceback.walk_stack(None))
        inner = str(_TORCH), str(Path(__file__).parent)
        self.counts.waits[next((each for each in places if not each.startswith(inner)), "autograd")] += 1
        while self.arriving:
            address, values = self.arriving.pop(0)
            ctypes.memmove(address.data_ptr(), values.data_ptr(), values.nbytes)

    @contextmanager
    def counting(self):
        self.counts = counts = Counts()
        self.native.reset_peak()
        try:
            yield counts
        finally:
            self.counts, counts.peak = Counts(), self.native.peak_bytes()

    @contextmanager
    def drawing(self):
        """Let a CPU kernel draw from the device's generator."""
        before = torch.default_generator.get_state()
        torch.default_generator.manual_seed(self.generator.next_seed())
        try:
            yield
        finally:
            torch.default_generator.set_state(before)


def _built(source):
    key = hashlib.sha256(source.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    library = Path(tempfile.gettempdir()) / f"wavelet-emulated-cuda-{os.getuid()}-{key}.so"
    if not library.exists():
        unfinished = library.with_suffix(f".{os.getpid()}")
        linking = [f"-L{_TORCH / 'lib'}", "-lc10", "-ltorch_cpu", "-o", unfinished]
        subprocess.run(
            ["g++", "-std=c++20", "-shared", "-fPIC", f"-I{_TORCH / 'include'}", source, *linking], check=True
        )
        unfinished.replace(library)
    return str(library)


gpu = Gpu()
