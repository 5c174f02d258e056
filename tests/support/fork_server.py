"""Forks processes that have all imports behind them; `tests.support.processes` starts it and says what they run.

Nothing here may start a thread or a process group: a forked process would have the half of it.
"""

import atexit
import contextlib
import gc
import importlib
import os
import pickle
import select
import signal
import socket
import sys
import threading
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle

gc.disable()  # imports leave little garbage, and looking for it would take a quarter of their time

import numpy
import pytest  # noqa: F401
import torch._dynamo
import torch.distributed.checkpoint  # noqa: F401
import transformers.models.gpt2.modeling_gpt2  # noqa: F401  (with it, all that any model of transformers needs)
from huggingface_hub import constants

import wavelet.tools.cli.app  # noqa: F401

# The package and the commands import these only when they need them.
for name in ("bench_paired", "bench_paper", "diagnoses", "saving", "simulation", "train_results"):
    importlib.import_module(f"wavelet.tools.cli.{name}")

from . import models  # noqa: F401


def forks(listener):
    """Return in new processes, each with the connection that asked for it. The server ends when its input does."""
    while True:
        if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:
            os._exit(0)
        theirs, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return Connection(theirs.detach())
        theirs.close()
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:  # those that have ended
                pass


def watched(connection):
    """Return in one more process, with what it is to do; this one only tells how that goes."""
    work, files = connection.recv(), [recv_handle(connection) for _ in range(3)]
    process = os.fork()
    if process == 0:
        connection.close()
        return work, files
    for file in files:
        os.close(file)
    connection.send(process)
    code = os.waitstatus_to_exitcode(os.waitpid(process, 0)[1])
    with contextlib.suppress(BrokenPipeError):
        connection.send(code)
    os._exit(0)


def begin(environment, folder, files):
    """Be as a process that somebody has just started there, with the input, the output and the errors given."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    sys.stdin, sys.stdout, sys.stderr = (  # what they were made for was no pipe
        os.fdopen(number, mode, encoding="utf-8", errors=errors, closefd=False)
        for number, mode, errors in ((0, "r", "strict"), (1, "w", "strict"), (2, "w", "backslashreplace"))
    )
    sys.stderr.reconfigure(line_buffering=True)
    os.environ.clear()
    os.environ.update(environment)
    for name in ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY"):  # which were read at the import
        setattr(constants, name, environment.get(name) == "1")
    os.chdir(folder)
    sys.path[0] = str(folder)
    numpy.random.seed()  # or all processes of this server draw the same


def call(function, arguments):
    """Call, and end as any Python does: its threads, its atexit, its exit code.

    Only that torch is not taken apart, which takes half a second; with ``TO_THE_END`` in the environment it is.
    """
    code = 0
    try:
        function(*arguments)
    except SystemExit as end:
        code = end.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
    if "TO_THE_END" in os.environ:
        sys.exit(code)
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the processes; the server ends when they do
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton reports its objects as leaks in a process that runs to its end
    gc.enable()
    (work, *place), files = watched(forks(socket.socket(fileno=int(sys.argv[1]))))
    begin(*place, files)
    call(*pickle.loads(work))
