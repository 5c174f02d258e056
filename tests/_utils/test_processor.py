"""The processor's units for 16 bits, the OpenMP runtime that has the threads of torch, and MKL's choice of kernels."""

import dataclasses
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, WITHOUT_BF16, imitate, lowered_precision
from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import Bf16Units
from wavelet.devices.products import selection


@pytest.mark.parametrize("machine", ["aarch64", "arm64"])
@pytest.mark.parametrize(("capabilities", "lacks"), [({"bf16": False}, True), ({"bf16": True}, False), ({}, False)])
def test_an_arm_processor_lacks_them_if_torch_says_so(machine, capabilities, lacks, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities)
    assert processor.current.__wrapped__().lacks_units_for(torch.bfloat16) == lacks


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the limit names instructions of x86")
def test_onednns_limit_of_instructions_takes_the_units_away():
    code = (
        "from wavelet._utils._torch.processor import HALVES, current; "
        "print([(current().lacks_units_for(dtype), current().compiles_each_shape(dtype)) for dtype in HALVES])"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"ONEDNN_MAX_CPU_ISA": "AVX2"})
    assert printed.strip() == b"[(True, False), (True, False)]"


@pytest.mark.parametrize(
    ("has_tiles", "is_granted", "has_vectors", "units"),
    [
        (True, True, True, Bf16Units.AMX),
        (True, False, True, Bf16Units.AVX512),
        (False, True, True, Bf16Units.AVX512),
        (False, True, False, Bf16Units.NONE),
    ],
)
def test_amx_counts_only_if_the_system_grants_it(has_tiles, is_granted, has_vectors, units, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(processor, "_onednn_multiplies", lambda dtype: True)
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: has_tiles)
    monkeypatch.setattr(torch.cpu, "_init_amx", lambda: is_granted)
    monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: has_vectors)
    assert processor.current.__wrapped__().bf16_units is units


@pytest.mark.parametrize("precision", ["highest", "high", "medium"])
def test_the_record_says_whether_torch_rounds_on_this_machine(precision):
    left, right = torch.randn(2, 256, 256)
    try:
        torch.set_float32_matmul_precision(precision)
        error = ((left @ right).double() - left.double() @ right.double()).norm() / 256**1.5
        cpu = processor.current()
        assert (error > 1e-5) == (cpu.rounding_of_float32("matmul") is not None)
        assert cpu.rounding_of_float32("conv") is None
    finally:
        torch.set_float32_matmul_precision("highest")


@pytest.mark.parametrize("fields", [WITH_AMX, WITH_BF16_VECTORS, WITHOUT_BF16], ids=["AMX", "vectors", "no units"])
def test_an_imitated_processor_takes_only_its_vectors_from_this_machine(fields, monkeypatch):
    assert {field.name for field in dataclasses.fields(processor.Processor)} - fields.keys() == {"vectors"}
    for vectors in ("DEFAULT", "AVX2", "AVX512"):
        imitate(monkeypatch, **fields, vectors=vectors)
        assert not selection.has_faster_kernel()


def test_without_onednn_no_setting_rounds_and_nothing_is_compiled(monkeypatch):
    cpu = imitate(monkeypatch, **WITH_AMX)
    with lowered_precision("matmul"):
        assert (cpu.rounding_of_float32(), cpu.compiles_each_shape(torch.float32)) == (torch.bfloat16, True)
        monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
        assert (cpu.rounding_of_float32(), cpu.product_speed(torch.bfloat16)) == (None, 1)
        assert not any(map(cpu.compiles_each_shape, (torch.float32, torch.bfloat16)))


@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
def test_the_kernels_use_a_preloaded_openmp_runtime_as_torch_does(tmp_path):
    own = next(Path(torch.__file__).parent.glob("lib/libgomp*"), None)
    if own is None:
        pytest.skip("this torch brings no OpenMP runtime to copy")
    preloaded = tmp_path / "libxomp.so"
    preloaded.write_bytes(own.read_bytes().replace(b"libgomp", b"libxomp"))
    code = f"""if True:
        import ctypes
        from wavelet._utils._torch.openmp import openmp_entry
        assert openmp_entry() == ctypes.cast(ctypes.CDLL("{preloaded}").GOMP_parallel, ctypes.c_void_p).value
    """
    subprocess.run([sys.executable, "-c", code], env=os.environ | {"LD_PRELOAD": str(preloaded)}, check=True)


@pytest.mark.skipif(
    not (torch.backends.mkl.is_available() and processor.current().has_avx2), reason="needs MKL and AVX2"
)
def test_mkl_has_chosen_its_kernels_before_any_threads_can_race_for_them():
    """Unless MKL has chosen already, the variable gives it the code that a thread reads if it loses the race."""
    code = """if True:
        import os, numpy, torch
        from wavelet import Wavelet
        os.environ["MKL_VML_DEBUG_CPU_TYPE"] = "9"
        numbers = torch.linspace(1, 2, 4096)
        numpy.testing.assert_allclose(numbers.sqrt().numpy(), numpy.sqrt(numbers.numpy()), rtol=1e-6)
    """
    subprocess.run([sys.executable, "-c", code], check=True)
