"""What Windows, macOS and old processors do differently, as far as Linux can imitate it."""

import fcntl
import io
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

import wavelet
from tests.support.compilers import use_empty_cache
from tests.support.processors import imitate
from tests.support.texts import Text, assert_plain, next_token, texts
from wavelet._utils._torch import processor, profiler, self_tests
from wavelet._utils.native import compilers, recipe
from wavelet._utils.text.terminal import quoted, tolerate_any_character
from wavelet.batch import cost
from wavelet.checkpoints import index
from wavelet.devices import library_cache
from wavelet.devices.attention.problem import Ranges
from wavelet.devices.attention.speed import is_faster
from wavelet.devices.convolutional import algorithms
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.devices.convolutional.strides import with_usual_strides
from wavelet.jobs.data.names import Columns
from wavelet.tools.cli import app, diagnoses


def test_padding_is_skipped_without_the_store_that_windows_lacks(monkeypatch, fresh_self_tests, large_models):
    monkeypatch.delattr("torch.distributed.HashStore")
    model = Text()
    with wavelet.Wavelet(model, None, next_token, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")


def test_the_doctor_shows_the_error_of_a_self_test(monkeypatch, fresh_self_tests):
    monkeypatch.setattr(self_tests, "noticing_ddp_calls", mock.Mock(side_effect=LookupError("no such name")))
    found = next(diagnosis for diagnosis in diagnoses._interfaces() if diagnosis.name == "early all-reduce")
    assert found.sentence.endswith("calls a DDP module: its test raised LookupError: no such name.")


@pytest.mark.parametrize(
    ("word", "typed"),
    [
        (r"C:\data\a.csv", r"C:\data\a.csv"),
        ("{a}", '"{a}"'),
        ("label=-1", '"label=-1"'),
        ('a "b"', '"a ""b"""'),
        ("two words\\", '"two words\\\\"'),
    ],
)
def test_windows_gets_double_quotes(monkeypatch, word, typed):
    monkeypatch.setattr(sys, "platform", "win32")
    assert quoted(word) == typed
    assert Columns(text="a b").templates() == '--text "{a b}"'


def test_quotes_that_the_shell_has_kept_are_named(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    assert "use double quotes" in app._with_hint("Got unexpected extra argument", ["--data", "'my", "data.csv'"])


def test_a_pattern_is_not_expanded_for_the_command(monkeypatch):
    """Click does that on Windows unless it is told otherwise."""
    monkeypatch.setattr(app, "app", command := mock.Mock(return_value=0))
    assert app.run(["jobs"]) == 0
    assert command.call_args.kwargs["windows_expand_args"] is False


@pytest.mark.parametrize(("encoding", "shown"), [("cp1252", "+ x 2× é \\u65e5"), ("ascii", "+ x 2x \\xe9 \\u65e5")])
def test_a_pass_and_a_failure_differ_in_any_encoding(encoding, shown):
    stream = io.TextIOWrapper(io.BytesIO(), encoding)
    tolerate_any_character(stream)
    print("✓ ✗ 2× é 日", end="", file=stream, flush=True)
    assert stream.buffer.getvalue().decode(encoding) == shown


def test_a_mac_flushes_the_cache_of_its_drive(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control := mock.Mock(side_effect=OSError))  # as on a network share
    with (tmp_path / "file").open("wb") as file:
        index.flush_to_disk(file)
        control.assert_called_once_with(file.fileno(), 51)


@pytest.mark.parametrize("has_tools", [False, True])
def test_a_mac_has_a_compiler_only_with_the_developer_tools(monkeypatch, tmp_path, has_tools):
    for name, code in ("g++", 1), ("xcode-select", int(not has_tools)):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} >>{tmp_path}/calls\nexit {code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setattr(sys, "platform", "darwin")
    found = diagnoses._compiler()
    assert (found.status == "good", "xcode-select --install" in found.remedy) == (has_tools, not has_tools)
    assert "g++" not in (tmp_path / "calls").read_text()  # which would open a dialog


def test_the_cache_works_without_users_and_modes(monkeypatch, tmp_path):
    use_empty_cache(monkeypatch, tmp_path)
    monkeypatch.delattr(os, "geteuid")
    monkeypatch.setattr(sys, "platform", "win32")
    monkeypatch.setattr(library_cache, "_ROOT", os.getuid())  # Windows gives every file the owner 0
    stored = next(library_cache.store("answer", b"contents"))
    stored.chmod(0o666)  # and this mode
    assert library_cache.find("answer") == [stored]


def test_windows_names_the_vendor_of_its_processor(monkeypatch):
    monkeypatch.setattr("pathlib.Path.read_text", mock.Mock(side_effect=FileNotFoundError))
    monkeypatch.setattr("platform.processor", lambda: "AMD64 Family 25 Model 116 Stepping 1, AuthenticAMD")
    monkeypatch.setattr("torch.backends.mkl.is_available", lambda: True)
    assert processor.current.__wrapped__().mkl_vendor == "AuthenticAMD"


@pytest.mark.parametrize(("system", "library"), [("win32", "c10.dll"), ("darwin", "libc10.dylib")])
def test_the_profiler_is_silenced_in_the_library_of_the_platform(monkeypatch, system, library):
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr("ctypes.CDLL", load := mock.Mock(side_effect=OSError))
    with profiler.quiet_profiler():
        assert load.call_args.args[0].endswith(f"/lib/{library}")


@pytest.mark.parametrize(
    ("system", "machine", "python", "name"),
    [
        ("darwin", "arm64", "macosx-11.0-universal2", "macos-arm64"),
        ("darwin", "x86_64", "macosx-11.0-universal2", None),
        ("win32", "ARM64", "win-amd64", "windows-x86_64"),
        ("win32", "ARM64", "win-arm64", None),
        ("linux", "aarch64", "linux-aarch64", "linux-arm64"),
    ],
)
def test_the_platform_is_that_of_the_python(monkeypatch, system, machine, python, name):
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setattr("sysconfig.get_platform", lambda: python)
    assert recipe.this_platform() == recipe.PLATFORMS.get(name)
    assert (compilers.Compiler("g++") in compilers.kernel_compilers()) == (system != "win32")


@pytest.mark.parametrize("has_unit", [False, True])
def test_no_loop_replaces_a_product_on_apples_matrix_unit(monkeypatch, has_unit):
    imitate(monkeypatch, has_apple_unit=has_unit)
    images = torch.randn(8, 64, 28, 28)
    chosen = [
        algorithms.algorithm_for(images, torch.randn(64, 64 // groups, size, size), SquareWindow(size, 1, 0), groups)
        for size, groups in ((3, 1), (1, 1), (3, 64))
    ]
    by_products = [algorithms.DirectSum, algorithms.Pointwise]
    assert chosen == [*(by_products if has_unit else [algorithms.Winograd, algorithms.InBlocks]), algorithms.Depthwise]

    key = torch.randn(1, 2, 64, 8)
    causal = SimpleNamespace(key=key, attn_mask=None, dropout_p=0.0, is_causal=True, dtype=torch.float32)
    assert is_faster(causal, Ranges.without_mask(64, 64, is_causal=True), is_native=lambda: True) != has_unit
    assert cost.wave_threads(is_on_gpu=False) == (4 if has_unit else 1)


def test_images_change_their_layout_without_avx2(monkeypatch):
    imitate(monkeypatch, vectors="DEFAULT")
    monkeypatch.setattr(
        torch, "channel_shuffle", mock.Mock(side_effect=RuntimeError("Your CPU does not support FBGEMM."))
    )
    images = torch.randn(4, 3, 5, 5)
    restored = with_usual_strides(images.contiguous(memory_format=torch.channels_last))
    assert (restored.stride(), restored.tolist()) == (images.stride(), images.tolist())


def test_the_recipe_needs_no_torch():
    code = "import sys; sys.modules['torch'] = sys.modules['numpy'] = None; import wavelet._utils.native.compilers"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
