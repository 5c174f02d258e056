"""The one record of this processor and of torch's precision settings. Tolerances, costs and kernels all ask it.

A dtype alone says neither how fast a product is nor how precise. For example, bfloat16 is slower than float32 on one
Xeon and six times as fast on the next, where ``torch.set_float32_matmul_precision("medium")`` also rounds the operands
of float32 products to bfloat16.

Call ``processor.current()`` through the module, since tests replace that function to imitate other processors.
"""

import enum
import functools
import platform
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

import torch

HALVES = torch.bfloat16, torch.float16
"""The 16-bit dtypes."""
_VENDORS = "GenuineIntel", "AuthenticAMD"

Family = Literal["matmul", "conv", "rnn"]
"""The operators that share a precision setting, as in ``torch.backends.mkldnn.conv.fp32_precision``."""


class Bf16Units(enum.Enum):
    """What torch multiplies bfloat16 with. Every processor with units for float16 has some for bfloat16 too."""

    NONE = "none"
    UNKNOWN = "unknown"
    AVX512 = "AVX-512 BF16"
    ARM = "Arm BF16"
    AMX = "AMX"


_SPEEDS = {Bf16Units.AVX512: 1.5, Bf16Units.ARM: 1.5, Bf16Units.AMX: 3.0}
"""How many times as fast as in float32 a layer is in bfloat16, with the casts of its activations. On a Xeon with AMX
that is 2 to 4, and half of the unit's peak. The vector units have twice the peak of float32, and theirs is assumed."""
_GAIN_IF_CONVERTED = 0.5
"""The share of that gain which is assumed to remain where torch reads float32 and rounds it in every product."""


@dataclass(frozen=True)
class Processor:
    """What a processor offers to torch. The methods also read torch's settings, which a program may change at any time.

    Args:
        vectors: Torch's name for the vector instructions that it uses, such as ``"AVX2"`` or ``"AVX512"``.
        mkl_vendor: The processor's vendor string if torch multiplies float32 with MKL, and otherwise empty.
        bf16_units: The units for bfloat16. They are `Bf16Units.AMX` only if the system lets this process use the tiles.
        has_float16_units: Whether oneDNN takes products in float16.
        has_float16_tiles: Whether AMX also multiplies float16, and with it TensorFloat-32.
        has_apple_unit: Whether torch multiplies on the matrix unit of Apple Silicon, through Accelerate. Published
            figures for an M1 are 1,000 to 1,500 GFLOPS for that unit, and about 100 for the NEON loop of one core.
    """

    vectors: str
    mkl_vendor: str
    bf16_units: Bf16Units
    has_float16_units: bool = False
    has_float16_tiles: bool = False
    has_apple_unit: bool = False

    @property
    def has_avx2(self) -> bool:
        """Whether torch uses AVX2 or AVX-512 instructions."""
        return self.vectors in ("AVX2", "AVX512")

    @property
    def has_amx(self) -> bool:
        """Whether this process may multiply bfloat16 on AMX."""
        return self.bf16_units is Bf16Units.AMX

    @functools.cached_property  # every linear layer that skips asks
    def has_bf16_units(self) -> bool:
        """Whether torch is known to multiply bfloat16 faster than float32."""
        return self.bf16_units not in (Bf16Units.NONE, Bf16Units.UNKNOWN)

    def lacks_units_for(self, dtype: torch.dtype) -> bool:
        """Whether torch is known to multiply in this 16-bit dtype more slowly than in float32."""
        if not self.has_bf16_units:
            return self.bf16_units is Bf16Units.NONE
        return not _uses_onednn() or (dtype == torch.float16 and not self.has_float16_units)

    def rounding_of_float32(self, family: Family = "matmul") -> torch.dtype | None:
        """Return the 16-bit dtype to whose precision torch now rounds the float32 operands of these operators, if any.

        A setting only permits that, and oneDNN makes use of it on matrix units alone. TensorFloat-32 is as precise as
        float16.
        """
        if self.bf16_units not in (Bf16Units.AMX, Bf16Units.ARM):
            return None
        setting = _float32_setting(family)
        if setting == "bf16":
            return torch.bfloat16
        return torch.float16 if setting == "tf32" and self.has_float16_tiles else None

    def rounds_any_float32(self) -> bool:
        """Whether torch now rounds the float32 operands of any family of operators."""
        return any(map(self.rounding_of_float32, get_args(Family)))

    def product_speed(self, dtype: torch.dtype, family: Family = "matmul") -> float:
        """Return how many times as fast as unrounded float32 torch now multiplies in ``dtype``.

        That is at least 1, since Wavelet computes 16-bit products in float32 where they would be slower.
        """
        speed = _SPEEDS.get(self.bf16_units, 1.0) if _uses_onednn() else 1.0
        if dtype == torch.float32 and self.rounding_of_float32(family) is not None:
            return 1 + _GAIN_IF_CONVERTED * (speed - 1)
        has_units = dtype == torch.bfloat16 or (dtype == torch.float16 and self.has_float16_tiles)
        return speed if has_units else 1.0

    def compiles_each_shape(self, dtype: torch.dtype) -> bool:
        """Whether torch gives products in ``dtype`` to oneDNN, which compiles and keeps code for each new shape.

        That takes about 2 ms and 1.2 MiB for a shape. Under autocast, ``dtype`` is the dtype of the autocast.
        """
        if not self.has_bf16_units:
            return False
        if dtype != torch.float32:
            return dtype in HALVES and not self.lacks_units_for(dtype)
        return _float32_setting("matmul") == "bf16" or self.rounding_of_float32() is not None

    def signature(self) -> str:
        """Return a text that differs between processors for which Wavelet may decide differently."""
        units = self.bf16_units.value, self.has_float16_units, self.has_float16_tiles, self.has_apple_unit
        return repr((self.vectors, self.mkl_vendor, *units))


@functools.cache
def current() -> Processor:
    """Return the record of this machine's processor."""
    units, has_float16_units = _bf16_units(), _onednn_multiplies("fp16")
    return Processor(
        vectors=torch.backends.cpu.get_cpu_capability(),
        mkl_vendor=_vendor() if torch.backends.mkl.is_available() else "",
        bf16_units=units,
        has_float16_units=has_float16_units,
        has_float16_tiles=has_float16_units and units is Bf16Units.AMX and torch.cpu._is_amx_fp16_supported(),
        has_apple_unit=sys.platform == "darwin" and platform.machine() == "arm64",
    )


def _bf16_units() -> Bf16Units:
    machine = platform.machine().lower()
    if machine in ("x86_64", "amd64"):
        if not _onednn_multiplies("bf16"):
            return Bf16Units.NONE
        # oneDNN also says so if it only emulates bfloat16, so the processor must have the units too.
        # Linux ends a process that uses the tiles without having asked for them, and it may refuse them.
        if torch.cpu._is_amx_tile_supported() and torch.cpu._init_amx():
            return Bf16Units.AMX
        return Bf16Units.AVX512 if torch.cpu._is_avx512_bf16_supported() else Bf16Units.NONE
    if machine not in ("aarch64", "arm64"):
        return Bf16Units.UNKNOWN
    has_extension = torch.cpu.get_capabilities().get("bf16")
    if has_extension is None or (has_extension and not torch.backends.mkldnn.is_available()):  # as on a Mac
        return Bf16Units.UNKNOWN
    return Bf16Units.ARM if has_extension else Bf16Units.NONE


def _onednn_multiplies(dtype: Literal["bf16", "fp16"]) -> bool:
    """Ask oneDNN as torch's products do. Its answer heeds the limit in ``ONEDNN_MAX_CPU_ISA``."""
    return bool(torch.backends.mkldnn.is_available() and getattr(torch.ops.mkldnn, f"_is_mkldnn_{dtype}_supported")())


def _vendor() -> str:
    try:
        description = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        description = platform.processor()  # on Windows, this ends in the vendor string
    return next((vendor for vendor in _VENDORS if vendor in description), "")


def _uses_onednn() -> bool:
    return bool(torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled)


def _float32_setting(family: Family) -> str:
    """Return the precision that the program allows oneDNN for float32, such as ``"bf16"``, ``"tf32"`` or ``"ieee"``."""
    if not _uses_onednn():
        return "ieee"
    return str(getattr(torch.backends.mkldnn, family).fp32_precision)


def has_default_precision() -> bool:
    """Whether the program has left the precision of float32 products on a CPU as torch sets it."""
    return _float32_setting("matmul") in ("none", "ieee")


def initialize_vector_math() -> None:
    """Let MKL detect the CPU in one thread, before torch first computes a function such as tanh or sqrt in several.

    MKL 2024.2 briefly stores a wrong code for the CPU during that detection. Another thread that reads the code
    computes its part of the tensor with half the precision, so now and then a process would not repeat a run bit for
    bit. All functions share the stored code. See https://github.com/pytorch/pytorch/issues/188792.
    """
    if torch.backends.mkl.is_available():
        torch.ones(1, dtype=torch.float32, device="cpu").sqrt()
