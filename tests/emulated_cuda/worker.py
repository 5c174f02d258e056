"""Running tests in a process that has the emulated GPU. One such process serves all tests of a pytest process."""

import atexit
import functools
import importlib
import inspect
import json
import os
import shutil
import subprocess
import sys
import traceback
import warnings

import pytest
import torch

from tests.support.processes import Process
from wavelet import ScheduleWarning

from . import gpu, install


def skip_without_emulation():
    if not (sys.platform == "linux" and shutil.which("g++")):
        pytest.skip("the emulated GPU needs Linux and g++")


def on_cuda(test):
    """Decorate a test whose arguments are JSON values."""

    @functools.wraps(test)
    def send(**arguments):
        skip_without_emulation()
        process = _process()
        print(json.dumps([test.__module__, test.__name__, arguments]), file=process.stdin, flush=True)
        if not (answer := process.stdout.readline()):
            _process.cache_clear()
            pytest.fail(f"the process with the emulated GPU ended with code {process.wait()}")
        if failure := json.loads(answer):
            pytest.fail(failure, pytrace=False)

    return send


def on_each_gpu(test):
    """As `on_cuda`, with a second case that ``pytest -m cuda`` runs on a real GPU."""
    emulated, signature = on_cuda(test), inspect.signature(test)

    def run(gpu_kind, **arguments):
        return (test if gpu_kind == "real" else emulated)(**arguments)

    functools.update_wrapper(run, test)
    gpu_kind = inspect.Parameter("gpu_kind", inspect.Parameter.KEYWORD_ONLY)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values(), gpu_kind])
    needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
    real = pytest.param("real", marks=[pytest.mark.cuda, needs_gpu])
    return pytest.mark.parametrize("gpu_kind", ["emulated", real])(run)


@functools.cache
def _process():
    process = Process(_serve, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(process.kill)
    return process


def _serve():
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    install()
    warnings.simplefilter("error", ScheduleWarning)  # as in the process of the test
    for line in sys.stdin:
        module, name, arguments = json.loads(line)
        failure = ""
        try:
            gpu.failed_assertion = ""  # as in a new process
            torch.manual_seed(0)
            torch.set_num_threads(1)
            getattr(importlib.import_module(module), name).__wrapped__(**arguments)
            gpu.require_alive()
        except BaseException:
            failure = traceback.format_exc()
        print(json.dumps(failure), file=answers, flush=True)
