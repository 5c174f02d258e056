"""Runs pytest in forked processes, each on a temporary copy of the checkout that may hold a mutant.

The tests are copied with the source, so the ranks that `tests.support.processes` starts import the mutant too.
"""

import contextlib
import gc
import importlib.util
import multiprocessing
import multiprocessing.connection
import os
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from .mutant import PACKAGE, ROOT, Mutant

PASSED, FAILED, BROKEN = "passed", "failed", "broken"
"""How a test has ended. Only a failure in its own body is `FAILED`, and only that kills a mutant."""

_PRELOADED = (
    "torch._dynamo",
    "torch.distributed.fsdp",
    "hypothesis",
    "transformers.models.bert.modeling_bert",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
    "transformers.models.t5.modeling_t5",
)
"""The slow imports of the tests. None imports Wavelet or starts a thread, which a forked process would lack."""
_SECONDS_PER_TEST = 120
"""Enough for the slowest test, which may have to compile the emulated GPU."""
_LOG = Path("pytest.log")
"""Where a job prints, inside its copy."""
_SIGNS_OF_BROKEN_CODE = ("NameError", "UnboundLocalError", "ImportError", "SyntaxError")


class Job(NamedTuple):
    """Tests to run in one process, with a mutant or on the unchanged source."""

    tests: list[str]
    mutant: Mutant | None = None


class Outcome(NamedTuple):
    """How the worst test of a job has ended, and the error if it has not passed."""

    status: str
    message: str = ""


def preload():
    """Import once what every forked process needs."""
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # as tests/conftest.py does, before torch loads OpenMP
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.freeze()  # or the collector of each process would walk through all of that, and copy its pages


def copy_checkout(folder):
    """Copy what the tests need, with its bytecode."""
    for name in ("src", "tests"):
        shutil.copytree(ROOT / name, folder / name)
    shutil.copy(ROOT / "pyproject.toml", folder)
    return folder


def run_jobs(jobs, copies):
    """Yield each job with its outcome. Each copy of the checkout serves one job at a time."""
    waiting = list(reversed(jobs))
    idle = list(copies)
    running = []
    try:
        while waiting or running:
            while waiting and idle:
                running.append(_Run(waiting.pop(), idle.pop()))
            time_left = min(run.deadline for run in running) - time.monotonic()
            multiprocessing.connection.wait([run.connection for run in running], max(0, time_left))
            for run in list(running):
                if (outcome := run.outcome()) is not None:
                    running.remove(run)
                    run.close()
                    idle.append(run.copy)
                    yield run.job, outcome
    finally:
        for run in running:
            run.close()


class _Run:
    """A job in its process."""

    def __init__(self, job, copy):
        self.job = job
        self.copy = copy
        self.deadline = time.monotonic() + _SECONDS_PER_TEST * len(job.tests)
        if job.mutant is not None:
            self._file = copy / PACKAGE / job.mutant.file
            self._source = self._file.read_text(encoding="utf-8")
            _rewrite(self._file, job.mutant.applied_to(self._source))
        self.connection, sender = multiprocessing.Pipe(duplex=False)
        self._process = multiprocessing.get_context("fork").Process(target=_run_tests, args=(job.tests, copy, sender))
        self._process.start()
        sender.close()

    def outcome(self):
        """Return None while the tests are running."""
        if not self.connection.poll():
            return Outcome(BROKEN, "the test timed out") if time.monotonic() >= self.deadline else None
        try:
            return Outcome(*self.connection.recv())
        except EOFError:
            return Outcome(BROKEN, "the process ended without a result")

    def close(self):
        """End the process and the ranks that it has started, and restore the copy."""
        with contextlib.suppress(ProcessLookupError):  # it has ended, or has not made its group yet
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.kill()
        self._process.join()
        self.connection.close()
        if self.job.mutant is not None:
            _rewrite(self._file, self._source)


def _rewrite(file, source):
    """Python would trust the old bytecode if the size and the second of the last change were the same."""
    file.write_text(source, encoding="utf-8")
    for bytecode in file.parent.glob(f"__pycache__/{file.stem}.*"):
        bytecode.unlink()


def _run_tests(tests, copy, sender):
    os.setpgid(0, 0)
    os.chdir(copy)
    log = os.open(_LOG, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for stream in (1, 2):
        os.dup2(log, stream)
    _import_from(copy)
    recorder = _Recorder()
    # pytest-timeout would report a hang as a failure, so the runner keeps the time itself.
    options = ["--timeout=0", "--tb=line", "-p", "no:cacheprovider", f"--basetemp={copy / 'temporary'}"]
    options.append("--tier=both")  # exactly as CI runs them
    pytest.main([*options, *tests], plugins=[recorder])
    sys.stdout.flush()
    sender.send(tuple(recorder.outcome(tests)))


def _import_from(copy):
    for name in [name for name in sys.modules if name.partition(".")[0] in ("tests", "wavelet")]:
        del sys.modules[name]
    sys.path[:0] = [str(copy), str(copy / "src")]
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path[:2])
    assert Path(importlib.util.find_spec("wavelet").origin).is_relative_to(copy)


class _Recorder:
    """A plugin of pytest that notes how each test ends."""

    def __init__(self):
        self._outcomes = {}

    def pytest_runtest_makereport(self, item, call):
        if call.excinfo is None:
            if call.when == "call":
                self._outcomes[item.nodeid] = Outcome(PASSED)
            return
        message = call.excinfo.exconly()
        is_skipped = call.excinfo.errisinstance(pytest.skip.Exception)
        is_broken = call.when != "call" or is_skipped or any(sign in message for sign in _SIGNS_OF_BROKEN_CODE)
        self._outcomes[item.nodeid] = Outcome(BROKEN if is_broken else FAILED, message)

    def outcome(self, tests):
        """Return the worst status, with a line for each test that has not passed."""
        if not self._outcomes:
            return Outcome(BROKEN, f"pytest ran no test, and printed:\n{_LOG.read_text(errors='replace')}")
        have_run = {*self._outcomes, *(case.partition("[")[0] for case in self._outcomes)}  # a test names all its cases
        outcomes = self._outcomes | {test: Outcome(BROKEN, "it did not run") for test in tests if test not in have_run}
        worst = max((outcome.status for outcome in outcomes.values()), key=(PASSED, FAILED, BROKEN).index)
        lines = [f"{test}: {outcome.message}" for test, outcome in outcomes.items() if outcome.status != PASSED]
        return Outcome(worst, "\n".join(lines))
