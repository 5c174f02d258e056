"""Starts processes that have torch imported already, which takes seconds, and that end as any process does.

Two servers fork them (`fork_server`). The processes of one server have its hash seed and its addresses; of those
that live side by side each second one is of the other, so that a set has another order there, as in the real world.
"""

import atexit
import contextlib
import functools
import importlib
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from multiprocessing.connection import Client
from multiprocessing.reduction import send_handle
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHONPATH = os.pathsep.join([str(ROOT), str(ROOT / "src")])

_SHARED = "WAVELET_TEST_SERVERS"
"""Tells pytest's workers the folder with the sockets of the servers that they share."""


@functools.cache
def _servers():
    """Return the folder with a socket for each server. Servers that start here end with this process."""
    if _SHARED in os.environ:
        return Path(os.environ[_SHARED])
    folder = Path(tempfile.mkdtemp(prefix="wavelet-"))
    atexit.register(shutil.rmtree, folder)
    environment = {"OMP_WAIT_POLICY": "PASSIVE", **os.environ, "PYTHONPATH": PYTHONPATH}  # read when torch loads OpenMP
    for number in range(2):
        with socket.create_server(str(folder / str(number)), family=socket.AF_UNIX) as listener:
            server = subprocess.Popen(
                [sys.executable, "-m", "tests.support.fork_server", str(listener.fileno())],
                pass_fds=[listener.fileno()],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                env=environment,
            )
        atexit.register(server.communicate)  # which closes its input
    return folder


def share_servers():
    """Start the servers now, also for the processes that this one starts afterwards."""
    os.environ[_SHARED] = str(_servers())


class Process:
    """Calls an importable function; its words are those of `subprocess.Popen`, and its pipes are of text.

    Files that are not given are nowhere. A process that is left as a context is killed.
    """

    def __init__(self, function, *arguments, stdin=None, stdout=None, stderr=None, env=None, cwd=None, server=0):
        self.returncode = None
        self._connection = Client(str(_servers() / str(server)))
        environment = {**(os.environ if env is None else env), "PYTHONPATH": PYTHONPATH}
        self._connection.send((pickle.dumps((function, arguments)), environment, cwd or Path.cwd()))
        self.stdin, self.stdout, self.stderr = self._give(stdin, "w"), self._give(stdout, "r"), self._give(stderr, "r")
        self.pid = self._connection.recv()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        self.wait()

    def _give(self, file, mode):
        """Hand a file, or the other end of a new pipe, to the process; gives ours."""
        if file is subprocess.PIPE:
            theirs, mine = os.pipe()[:: 1 if mode == "w" else -1]
            file = os.fdopen(mine, mode, encoding="utf-8")
        else:
            theirs = os.open(os.devnull, os.O_RDWR) if file is None else os.dup(file.fileno())
        send_handle(self._connection, theirs, None)
        os.close(theirs)
        return file

    def wait(self, timeout=None):
        if self.returncode is None:
            if not self._connection.poll(timeout):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            self.returncode = self._connection.recv()
            self._connection.close()
        return self.returncode

    def poll(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def communicate(self, timeout=None):
        """What is in its files once it has ended."""
        self.wait(timeout)
        return _contents(self.stdout), _contents(self.stderr)

    def send_signal(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has ended, and its server is about to say so
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _contents(file):
    if file is not None:
        file.seek(0)
        return file.read()
    return None


@contextlib.contextmanager
def started(*calls, env=None):
    """A process for each of ``calls``, tuples of a function and its arguments; those left at the end are killed.

    They print into files, errors among the rest, so none waits for somebody to read.
    """
    with contextlib.ExitStack() as stack:
        processes = []
        for number, (function, *arguments) in enumerate(calls):
            file = stack.enter_context(tempfile.TemporaryFile())
            process = Process(function, *arguments, stdout=file, stderr=file, env=env, server=number % 2)
            processes.append(stack.enter_context(process))
        yield processes


def until(happened, *processes):
    """Wait for something that ``processes`` do; only pytest's own limit ends that."""
    while not happened():
        ended = [process for process in processes if process.poll() is not None]
        assert not ended or happened(), [process.returncode for process in ended]
        time.sleep(0.01)


def forked_worker(command, *, encoding, **options):
    """`subprocess.Popen` for the workers of ``wavelet bench``."""
    if command[0] != sys.executable:  # no fork enters a simulated host
        return subprocess.Popen(command, encoding=encoding, **options)
    _, _, module = command
    return Process(_serve_as, module, **options)


def _serve_as(module):
    importlib.import_module(module).serve()


def run_code(code):
    """What ``python -c code`` does."""
    exec(compile(code, "<string>", "exec"), vars(sys.modules["__main__"]))


def completed(function, *arguments, **options):
    """The `subprocess.CompletedProcess` of a process that calls a function, with what it has printed as text."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
        with Process(function, *arguments, stdout=out, stderr=errors, **options) as process:
            printed = process.communicate()
        return subprocess.CompletedProcess(arguments, process.returncode, *printed)
