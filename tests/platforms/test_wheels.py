"""The build backend on the smallest kernel, and loading what it has packaged. `installations.py` tries all of it."""

import base64
import csv
import hashlib
import importlib.util
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
import torch

from tests.support.compilers import hide_compilers, use_empty_cache
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed
from wavelet.devices.products.native import NativeProduct
from wavelet.tools.cli import diagnoses

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="needs g++")
ROOT = Path(__file__).parents[2]
INFO = "wavelet_train-1.dist-info"


@pytest.fixture
def backend(monkeypatch):
    """Setuptools' own part is a wheel with one file."""

    def build_pure(folder, *_):
        with zipfile.ZipFile(Path(folder, "wavelet_train-1-py3-none-any.whl"), "w") as wheel:
            wheel.writestr("wavelet/__init__.py", "")
            wheel.writestr(f"{INFO}/WHEEL", "Root-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{INFO}/RECORD", "")
        return Path(wheel.filename).name

    monkeypatch.setattr(sys, "path", [*sys.path])
    spec = importlib.util.spec_from_file_location("backend", ROOT / "wheels" / "backend.py")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    monkeypatch.setattr(module.build_meta, "build_wheel", build_pure)
    monkeypatch.setattr(module.build_meta, "get_requires_for_build_wheel", lambda _: [])
    monkeypatch.setattr(recipe, "kernel_sources", lambda: [recipe.SOURCES / "products" / "products.cpp"])
    return module


def install(backend, monkeypatch, folder):
    """Unpack this machine's wheel, and take away the compilers and the cache."""
    with zipfile.ZipFile(folder / backend.build_wheel(str(folder))) as wheel:
        wheel.extractall(folder)
    use_empty_cache(monkeypatch, folder)
    hide_compilers(monkeypatch)
    monkeypatch.setattr(recipe, "PACKAGED", folder / "wavelet" / "devices" / "lib")


@pytest.mark.parametrize(
    ("name", "tag", "libraries", "magic"),
    [
        ("windows-x86_64", "win_amd64", ["AVX2/products.dll", "AVX512/products.dll", "DEFAULT/products.dll"], b"MZ"),
        ("macos-arm64", "macosx_11_0_arm64", ["DEFAULT/products.dylib"], b"\xcf\xfa\xed\xfe\x0c"),
        ("linux-arm64", "manylinux_2_17_aarch64", ["DEFAULT/products.so"], b"\x7fELF"),
    ],
    ids=["windows", "macos", "arm"],
)
def test_a_wheel_for_another_platform(backend, tmp_path, name, tag, libraries, magic):
    pytest.importorskip("ziglang")
    assert backend.get_requires_for_build_wheel({"platform": name}) == ["ziglang>=0.16"]
    built = backend.build_wheel(str(tmp_path), {"platform": name})
    assert [path.name for path in tmp_path.iterdir()] == [built] == [f"wavelet_train-1-py3-none-{tag}.whl"]
    with zipfile.ZipFile(tmp_path / built) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    assert all(files[f"wavelet/devices/lib/{library}"].startswith(magic) for library in libraries)
    assert files[f"{INFO}/WHEEL"] == f"Root-Is-Purelib: false\nTag: py3-none-{tag}\n".encode()
    recorded = {name: digest for name, digest, _ in csv.reader(files.pop(f"{INFO}/RECORD").decode().splitlines())}
    for path, data in files.items():
        assert base64.urlsafe_b64decode(recorded[path].removeprefix("sha256=") + "=") == hashlib.sha256(data).digest()


def test_zig_is_fetched_only_without_a_compiler_that_works(backend, monkeypatch):
    monkeypatch.setitem(sys.modules, "ziglang", None)
    assert backend.get_requires_for_build_wheel() == []
    hide_compilers(monkeypatch)
    monkeypatch.setenv("CXX", "/bin/false")
    assert backend.get_requires_for_build_wheel() == ["ziglang>=0.16"]
    assert backend.get_requires_for_build_wheel({"platform": "none"}) == []
    with pytest.raises(ValueError, match="no platform 'amiga': choose none or one of linux-x86_64"):
        backend.get_requires_for_build_wheel({"platform": "amiga"})


def test_only_the_variant_for_the_processor_is_loaded(backend, monkeypatch, tmp_path):
    install(backend, monkeypatch, tmp_path)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "NO AVX")
    for variant in {*recipe.this_platform().variants} - {"DEFAULT"}:
        (recipe.PACKAGED / variant / "products.so").write_bytes(b"")
    left, right = torch.randn(2, 50, 50)
    torch.testing.assert_close(NativeProduct().multiply(left, right), left @ right)
    assert "came with the package" in diagnoses._kernels().sentence


def test_a_damaged_library_is_named(backend, monkeypatch, tmp_path):
    install(backend, monkeypatch, tmp_path)
    for library in recipe.PACKAGED.glob("*/*"):
        library.write_bytes(b"")
    with pytest.raises(BuildFailed, match=r"came with Wavelet cannot be used \(.*products.so.*\), and there is no C"):
        NativeProduct()


def test_a_build_that_fails_installs_all_the_same_and_says_why(backend, monkeypatch, tmp_path):
    hide_compilers(monkeypatch)
    monkeypatch.setenv("CXX", "/bin/false")
    install(backend, monkeypatch, tmp_path)
    cause = r"the installation could not build the kernels \(/bin/false failed: exit code 1\)"
    with pytest.raises(BuildFailed, match=rf"{cause}, and there is no C\+\+ compiler"):
        NativeProduct()
    assert diagnoses._kernels().status == "advice"
