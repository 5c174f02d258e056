"""Fixtures shared by all tests: fixed threads, and no wave's thread left behind."""

import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from types import SimpleNamespace

# Before torch loads OpenMP: threads that wait must not spin, or several test processes on few cores stand still.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
gc.disable()  # until all is collected: imports leave little garbage, and looking for it takes a quarter of their time

import pytest
import torch
import torch.distributed as dist
from hypothesis import settings

settings.register_profile("short", max_examples=40, deadline=None, derandomize=True)
settings.register_profile("long", max_examples=20_000, deadline=None)
settings.load_profile("short")  # before pytest reads --hypothesis-profile

from tests.support.optimized import unpatch_torch
from tests.support.processes import forked_worker, share_servers
from wavelet import Wavelet
from wavelet._utils._torch import self_tests
from wavelet._utils._torch.profiler import quiet_profiler
from wavelet.batch import cost
from wavelet.devices import cpu
from wavelet.engine import autotune
from wavelet.integrations.summary import SUMMARY
from wavelet.testing import as_large_model
from wavelet.tools.bench import launch

pytest_plugins = ["pytester", "tests.tiers.plugin"]
MANY_MODULES = 50
"""Fewer new modules do not slow the later collections as much as one more collection takes."""

# Processes that a script starts in the background ignore Ctrl-C, and so would all that tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config):
    # Not in pyproject.toml, where naming the class would import torch before the variables above are set.
    config.addinivalue_line("filterwarnings", "error::wavelet.ScheduleWarning")
    if config.getoption("numprocesses", None):
        share_servers()
    # The first profiler of a process fixes the log level of all. It may be a test's own, which would leave ours noisy.
    with quiet_profiler():
        pass


def pytest_collection_modifyitems(items):
    """Long ones first, so that all workers end together."""
    items.sort(key=lambda item: item.get_closest_marker("distributed") is None)
    gc.freeze()  # or every collection walks through all that torch and transformers have imported
    gc.enable()


@pytest.fixture(autouse=True)
def _freeze_what_was_imported():
    """The same for what tests import later, such as a model family or the compiler. Budgets collect garbage often."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + MANY_MODULES:
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _two_threads():
    torch.set_flush_denormal(False)  # a bench that ran in this process has set it
    for _, running in list(cpu._lent.values()):  # engines that a test has dropped, and nobody has collected yet
        for device in list(running):
            device.leave()
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


@pytest.fixture(autouse=True)
def _default_start_method():
    """Loading a job file changes the default, and the first lock or worker of a process fixes it."""
    multiprocessing.set_start_method(None, force=True)
    context = multiprocessing.context._default_context
    before = context._default_context
    yield
    context._default_context = before


@pytest.fixture(autouse=True)
def _empty_summary():
    """The launcher counts for the whole process, so a test would find the counts of the tests before it."""
    yield
    SUMMARY.report()


@pytest.fixture(autouse=True, scope="module")
def _without_earlier_optimized_models():
    unpatch_torch()


@pytest.fixture
def large_models(monkeypatch):
    """Tiny models are scheduled as large ones are."""
    monkeypatch.setattr(cost, "MIN_WORK", cost.MIN_WORK)  # or undoing a test's own value would bring the zero back
    with as_large_model():
        yield


@pytest.fixture
def fresh_self_tests():
    """For a test that breaks an interface of torch: the self-tests run again in it, and after it."""
    self_tests._failure.cache_clear()
    yield
    self_tests._failure.cache_clear()


@pytest.fixture
def group_of_one(tmp_path):
    """Strategies are made once ranks have met."""
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/meet", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def forked_workers(monkeypatch):
    """The workers of ``wavelet bench`` have torch imported already; some tests start them from nothing."""
    monkeypatch.setattr(launch, "subprocess", SimpleNamespace(**{**vars(subprocess), "Popen": forked_worker}))


@pytest.fixture(autouse=True)
def _quick_choice(monkeypatch):
    """``waves="auto"`` measures for six seconds; which number it takes is no test's business."""
    monkeypatch.setattr(autotune.compare, "__defaults__", (0.02, *autotune.compare.__defaults__[1:]))


@pytest.fixture(autouse=True)
def no_thread_left():
    """No test leaves a wave's thread behind. One that does fails alone, and not all tests after it."""
    before = set(threading.enumerate())
    yield
    left = [thread.name for thread in set(threading.enumerate()) - before if thread.name.startswith("wavelet ")]
    assert not left, f"threads left: {left}"


@pytest.fixture
def hooks_in_waves(monkeypatch):
    """A test's own hooks and functions only observe, wait or raise, and must do so in a wave's thread."""
    staggering = "wavelet.engine.asynchronous.staggering"
    monkeypatch.setattr(f"{staggering}.is_wavelets", lambda hook: "checkpoint" not in repr(hook))
    monkeypatch.setattr(f"{staggering}.runs_unknown_code", lambda kind: kind.__name__ == "CheckpointFunctionBackward")


@pytest.fixture
def asynchronous_rule(monkeypatch):
    """For tests of the asynchronous runtime: an engine that is given no rule has ``update="predicted"``."""
    monkeypatch.setitem(Wavelet.__init__.__kwdefaults__, "update", "predicted")
