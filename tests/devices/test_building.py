"""Building and caching libraries on machines without a compiler, with a shared or read-only home, or after a crash."""

import ctypes
import os
import shutil
import stat
from functools import cache
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

import wavelet
from tests.support.compilers import build_only_with, hide_compilers, use_empty_cache
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed, Compiler, system_compilers
from wavelet.devices import building, library_cache
from wavelet.devices.attention import native as attention
from wavelet.devices.attention.function import RangedAttention, Settings
from wavelet.devices.attention.problem import Dropout, Ranges
from wavelet.devices.products import native as products

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="needs g++")

SOURCE = """
#ifndef ANSWER
#define ANSWER 42
#endif
extern "C" int answer() { return ANSWER; }
extern "C" long answer_workspace() { return 0; }
extern "C" long answer_call_size() { return 16; }
"""


@pytest.fixture(autouse=True)
def _new_machine(monkeypatch, tmp_path):
    use_empty_cache(monkeypatch, tmp_path)
    monkeypatch.delenv("CXX", raising=False)
    (tmp_path / "answer.cpp").write_text(SOURCE)


@pytest.fixture
def home(tmp_path):
    return tmp_path / "home" / ".cache" / "wavelet"


@pytest.fixture
def load(tmp_path):
    """Loads a tiny library; gives its path and what it answers."""

    def load(use=lambda path: (path, ctypes.CDLL(str(path)).answer())):
        source = tmp_path / "answer.cpp"
        return building.load_library(source, [], use, compilers=system_compilers(), how_to_install="get one")

    return load


def built_but_not_loaded(load):
    """A file that this process has loaded must not be damaged."""
    return load(lambda path: path)


def test_a_cached_library_needs_no_compiler(load, monkeypatch):
    monkeypatch.setenv("CXX", shutil.which("g++"))
    built = load()
    hide_compilers(monkeypatch)
    assert load() == built


def test_without_a_compiler_and_a_cache_the_remedy_is_named(load, monkeypatch):
    hide_compilers(monkeypatch)
    with pytest.raises(BuildFailed, match=r"there is no C\+\+ compiler: get one"):
        load()


def test_another_source_or_other_options_get_another_library(load, monkeypatch, tmp_path):
    assert load()[1] == 42
    (tmp_path / "answer.cpp").write_text(SOURCE.replace("42", "43"))
    assert load()[1] == 43
    monkeypatch.setenv("CXX", "g++ -DANSWER=44")
    assert load()[1] == 44


@pytest.mark.parametrize("command", ["false", "true", "no-such-compiler", "g++ --no-such-option", "g++ 'unbalanced"])
def test_the_next_compiler_replaces_one_that_fails(load, monkeypatch, command):
    monkeypatch.setenv("CXX", command)
    assert load()[1] == 42


def test_no_library_depends_on_the_processor_that_built_it(load, monkeypatch, tmp_path):
    (tmp_path / "answer.cpp").write_text(f"#ifdef __AVX__\n#define ANSWER 0\n#endif\n{SOURCE}")
    monkeypatch.setenv("CXX", "g++ -march=native")
    assert load()[1] == 42


def test_a_home_that_cannot_be_written_is_replaced_by_a_private_folder(load, tmp_path):
    (tmp_path / "home").touch()  # not even root can make a folder in it
    path, answer = load()
    assert (path.parent.parent, answer) == (tmp_path / "tmp", 42)
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize(("user", "mode"), [(0, 0o755), (1000, 0o700)], ids=["root", "another user"])
def test_only_the_cache_of_root_can_be_read_by_all(user, mode, home, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert not library_cache.find("answer")
    assert not home.exists()
    next(library_cache.store("answer", b"contents"), None)
    assert stat.S_IMODE(home.stat().st_mode) == mode


def test_so_is_one_that_forbids_running_code(load, home, tmp_path):
    def outside_home(path):
        if path.parent == home:
            raise OSError("failed to map segment from shared object")
        return path

    assert load(outside_home).parent.parent == tmp_path / "tmp"


def test_a_home_that_has_become_usable_gets_its_own_library(load, home, tmp_path):
    (tmp_path / "home").touch()
    built_but_not_loaded(load)
    (tmp_path / "home").unlink()
    assert load()[0].parent == home


def test_without_any_folder_the_remedy_is_named(load):
    for folder in library_cache.folders():
        folder.parent.mkdir(parents=True, exist_ok=True)
        folder.touch()
    with pytest.raises(BuildFailed, match="set XDG_CACHE_HOME"):
        load()


@pytest.mark.parametrize("size", [0, 8192])
def test_a_damaged_library_is_built_again(load, size):
    path = built_but_not_loaded(load)
    contents = path.read_bytes()
    os.truncate(path, size)
    assert load(Path.read_bytes) == contents
    assert load() == (path, 42)


def test_a_library_that_only_other_machines_can_load_stays_beside_a_new_one(load):
    path = built_but_not_loaded(load)
    path.unlink()
    foreign = next(library_cache.store(path.stem.rpartition("-")[0], b"for another C library"))
    assert load() == (path, 42)
    assert foreign.exists()


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_a_later_builder_keeps_the_file_that_others_have_loaded(monkeypatch, home, has_hard_links):
    def unsupported(*_):
        raise PermissionError

    if not has_hard_links:
        monkeypatch.setattr(os, "link", unsupported)
    first = next(library_cache.store("answer", b"contents"))
    with first.open("rb") as loaded:
        second = next(library_cache.store("answer", b"contents"))
        assert os.path.samestat(os.fstat(loaded.fileno()), second.stat())
    assert list(home.iterdir()) == [first]


@pytest.mark.parametrize("mode", [0o775, 0o757])
@pytest.mark.parametrize("exposed", ["file", "folder"])
def test_what_others_may_write_is_not_loaded(load, monkeypatch, exposed, mode):
    path = built_but_not_loaded(load)
    (path if exposed == "file" else path.parent).chmod(mode)
    with monkeypatch.context() as without_compiler:
        hide_compilers(without_compiler)
        with pytest.raises(BuildFailed):
            load()
    assert load() == (path, 42)
    assert not (path.stat().st_mode | path.parent.stat().st_mode) & 0o022


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="only root can give a folder away")
def test_the_folder_of_another_user_is_neither_used_nor_changed(load, home, tmp_path):
    built_but_not_loaded(load)
    home.chmod(0o755)
    os.chown(home, 12345, 12345)
    assert load()[0].parent.parent == tmp_path / "tmp"
    assert stat.S_IMODE(home.stat().st_mode) == 0o755


class Call(ctypes.Structure):
    _fields_ = (("flag", ctypes.c_int8), ("size", ctypes.c_int64))


def test_a_kernel_whose_structure_has_another_size_is_never_called(monkeypatch, tmp_path):
    build_only_with(monkeypatch, Compiler("g++"))
    source = tmp_path / "packed.cpp"
    source.write_text(SOURCE.replace("return 16", "return 9"))
    with pytest.raises(BuildFailed, match=r"9 bytes in C\+\+ and 16 in Python"):
        building.load_kernel(source, "answer", Call, lambda _: pytest.fail("the trial has run"))


def load_answer_as_kernel(folder, wanted):
    def trial(kernel):
        kernel.run.restype = ctypes.c_int
        return [(torch.tensor(float(kernel.run())), torch.tensor(wanted))]

    return building.load_kernel(folder / "answer.cpp", "answer", Call, trial)


def test_the_next_compiler_replaces_one_whose_kernel_differs_from_torch(monkeypatch, tmp_path):
    monkeypatch.setenv("CXX", "g++ -DANSWER=41")
    assert load_answer_as_kernel(tmp_path, 42.0).run() == 42


def test_a_kernel_that_differs_by_no_number_is_refused(tmp_path):
    with pytest.raises(BuildFailed, match="differs from torch by nan"):
        load_answer_as_kernel(tmp_path, float("nan"))


def assert_attends_as_torch(kernel):
    query, key, value = torch.randn(3, 2, 4, 64, 32)
    settings = Settings(kernel, Ranges.without_mask(64, 64, is_causal=True), 32**-0.5, Dropout())
    wanted = F.scaled_dot_product_attention(query, key, value, is_causal=True)
    torch.testing.assert_close(RangedAttention.apply(query, key, value, None, settings), wanted)


def test_a_compiler_with_fast_math_builds_the_right_attention(monkeypatch):
    build_only_with(monkeypatch, Compiler("g++", ("-ffast-math",)))
    assert_attends_as_torch(attention.NativeAttention())


@pytest.mark.parametrize(
    ("module", "loader", "right", "wrong"),
    [
        (attention, attention.native_attention, "rounded - kRounder", "x * float(1 / kLn2)"),
        (products, products.native_product, "+= left[row]", "-= left[row]"),
    ],
    ids=["attention", "products"],
)
def test_a_miscompiled_kernel_is_refused_with_one_warning(monkeypatch, tmp_path, module, loader, right, wrong):
    source = tmp_path / "miscompiled.cpp"
    source.write_text(module._SOURCE.read_text().replace(right, wrong))
    monkeypatch.setattr(module, "_SOURCE", source)
    build_only_with(monkeypatch, Compiler("g++"), flags=["-O0", f"-I{recipe.SOURCES / 'attention'}"])  # for its headers
    loader = cache(loader.__wrapped__)
    with pytest.warns(wavelet.KernelWarning, match="differs from torch") as caught:
        assert [loader(), loader()] == [None, None]
    assert len(caught) == 1


def test_the_comparison_neither_sees_nor_changes_the_callers_state(monkeypatch):
    monkeypatch.undo()  # the usual cache has both kernels
    state = torch.get_rng_state()
    with torch.inference_mode(), torch.autocast("cpu"), torch.device("meta"), FlopCounterMode(display=False) as counter:
        attention.NativeAttention()
        products.NativeProduct()
    assert counter.get_total_flops() == 0
    assert torch.equal(torch.get_rng_state(), state)


def test_the_extra_builds_both_kernels_without_a_system_compiler_or_a_home(monkeypatch, tmp_path):
    pytest.importorskip("ziglang")
    hide_compilers(monkeypatch, keep_packaged=True)
    (tmp_path / "home").touch()
    assert_attends_as_torch(attention.NativeAttention())
    left, right = torch.randn(2, 50, 50)
    torch.testing.assert_close(products.NativeProduct().multiply(left, right), left @ right)
