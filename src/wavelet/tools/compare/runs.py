"""Runs a script without and with the launcher, with the probe in all of its Python processes, and then kills it."""

import json
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import psutil

from wavelet.tools.compare import probe
from wavelet.tools.compare.record import Record

_ALONE = "wavelet compare: the script does not run beside itself, so it will start under wavelet run alone."
_QUIET_TRACKER = "ignore:resource_tracker"
"""It would warn of the semaphores that it removes for a killed run."""
_PATIENCE_SECONDS = 120
"""What the second run's start may take beyond twice the first one's. It may have to compile the kernels."""
_ROOM_FOR_SECOND_RUN = 2
"""The free memory that a second run needs, over the first one's peak so far. Later batches may be longer."""
_RENDEZVOUS_TIMEOUT = timedelta(minutes=30)
"""That of torch's process groups."""
_SITECUSTOMIZE = """\
import importlib.machinery, importlib.util, os, sys
from wavelet.tools.compare.probe import start

sys.path.remove(os.path.dirname(__file__))
if own := importlib.machinery.PathFinder.find_spec("sitecustomize"):
    own.loader.exec_module(importlib.util.module_from_spec(own))
start()
"""
"""Python runs this before the script, also in the ranks that the script starts. It keeps the installation's own."""


class ScriptFailed(Exception):
    """A run has given nothing to compare."""


class ProbedRun(NamedTuple):
    """What the probe has recorded on the first rank. ``gradient`` is a sample of the first one, or None."""

    record: Record
    gradient: Any
    has_taken_turns: bool = False


class ScriptRun:
    """A script's process, which starts in its first turn and prints to standard error.

    Args:
        name: What a message calls the run.
        arguments: Python's arguments.
        updates: The number of updates after which it is killed, or None for the device's default.
        variables: Returns further environment variables when the process starts.
        room_for_turns: As in `probe.ProbeRequest`. By default the run makes all its updates in one turn.
    """

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        updates: int | None,
        variables: Callable[[], Mapping[str, str]] = dict,
        room_for_turns: float = math.inf,
    ) -> None:
        self._room_for_turns = room_for_turns
        self._name, self._arguments, self._updates, self._variables = name, arguments, updates, variables
        self._location = tempfile.TemporaryDirectory(prefix="wavelet-compare-")
        self._folder = Path(self._location.name)
        self._process: subprocess.Popen[bytes] | None = None
        self._has_resumed = False

    def is_waiting(self) -> bool:
        """Whether the script is alive, and waits for its next turn."""
        return (self._folder / probe.WAITING).exists()

    def take_turn(self, timeout: float = math.inf) -> None:
        """Let the script go on until it waits again or ends. One that cannot take turns makes all of its updates.

        Raises:
            ScriptFailed: The script has ended with an error, or has taken more than ``timeout`` seconds.
        """
        process = self._process = self._process or self._start()
        if self.is_waiting():
            self._has_resumed = True
            (self._folder / probe.WAITING).unlink()
        deadline = time.monotonic() + timeout
        while process.poll() is None and not self.is_waiting():
            if time.monotonic() > deadline:
                raise ScriptFailed(f"the script has made no progress under {self._name}.")
            if (self._folder / probe.STOPPED).exists():
                _kill_with_descendants(process)
            time.sleep(probe.POLL_SECONDS)
        if process.returncode and not (self._folder / probe.STOPPED).exists():
            raise ScriptFailed(f"the script has failed under {self._name}, with exit code {process.returncode}.")

    def finish(self) -> ProbedRun | None:
        """Make the remaining updates, and return their record, or None on all of torchrun's ranks but the first.

        Raises:
            ScriptFailed: The script has failed, or has made too few updates.
        """
        has_taken_turns = self._has_resumed
        while self._process is None or self.is_waiting():
            self.take_turn()
        return ProbedRun(*_read(self._name, self._folder), has_taken_turns) if is_first_rank() else None

    def close(self) -> None:
        """Kill the script, and remove the probe's files."""
        if self._process is not None:
            _kill_with_descendants(self._process)
        self._location.cleanup()

    def _start(self) -> subprocess.Popen[bytes]:
        location = self._location.name
        (self._folder / "sitecustomize.py").write_text(_SITECUSTOMIZE, encoding="utf-8")
        environment = {
            "PYTHONHASHSEED": "0",  # the order of a set of labels may decide their numbers
            "PYTHONUNBUFFERED": "1",
            **os.environ,
            **self._variables(),
            "PYTHONWARNINGS": ",".join(filter(None, [os.environ.get("PYTHONWARNINGS"), _QUIET_TRACKER])),
            "PYTHONPATH": os.pathsep.join(filter(None, [location, os.environ.get("PYTHONPATH")])),
            probe.VARIABLE: json.dumps(probe.ProbeRequest(location, self._updates, self._room_for_turns, os.getpid())),
        }
        # In a session of its own, the script gets no Ctrl-C, after which it might save.
        return subprocess.Popen([sys.executable, *self._arguments], env=environment, stdout=2, start_new_session=True)


def run_both(
    script: Sequence[str], flags: Sequence[str], updates: int | None
) -> tuple[ProbedRun | None, ProbedRun | None]:
    """Return the results of `ScriptRun.finish` under ``python``, and under ``wavelet run`` with these flags.

    Where the probe allows it, the runs alternate at each update, so that a machine whose speed drifts slows both alike.
    """
    launched = partial(ScriptRun, "wavelet run", ["-m", "wavelet", "run", *flags, *script], updates, _own_rendezvous)
    with closing(ScriptRun("python", script, updates, room_for_turns=_ROOM_FOR_SECOND_RUN)) as plain:
        began = time.monotonic()
        plain.take_turn()
        if plain.is_waiting():
            patience = 2 * (time.monotonic() - began) + _PATIENCE_SECONDS
            with closing(launched(room_for_turns=0)) as ours:  # the first run has found the room
                if _starts_beside_other(ours, patience):
                    while plain.is_waiting():
                        plain.take_turn()  # always first, so that the script's own error is not blamed on Wavelet
                        ours.take_turn()
                    return plain.finish(), ours.finish()
        result = plain.finish()
    with closing(launched()) as alone:
        return result, alone.finish()


def _starts_beside_other(run: ScriptRun, timeout: float) -> bool:
    """Give a run its first turn. That fails if it needs a port or a lock that the other run holds."""
    try:
        run.take_turn(timeout)
    except ScriptFailed:
        print(_ALONE, file=sys.stderr)
        return False
    return True


def is_first_rank() -> bool:
    """Whether this command is alone, or the first that torchrun has started."""
    return os.environ.get("RANK", "0") == "0"


def _own_rendezvous() -> dict[str, str]:
    """Return the variables under which torchrun's ranks meet a second time. Its store has the first run's addresses."""
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return {}
    import torch.distributed as dist

    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(*address, timeout=_RENDEZVOUS_TIMEOUT)  # type: ignore[attr-defined]
    if is_first_rank():
        with socket.create_server(("", 0)) as free:
            port = free.getsockname()[1]
        store.set(probe.VARIABLE, str(port))
    return {"TORCHELASTIC_USE_AGENT_STORE": "False", "MASTER_PORT": store.get(probe.VARIABLE).decode()}


def _kill_with_descendants(process: subprocess.Popen[bytes]) -> None:
    """Each is suspended first, so that none can react to the end of another."""
    family: list[psutil.Process] = []
    if process.poll() is None:
        root = psutil.Process(process.pid)
        family = [root, *probe.descendants(root)]
    for action in psutil.Process.suspend, psutil.Process.kill:
        probe.signal_all(family, action)
    process.wait()


def _read(name: str, folder: Path) -> tuple[Record, Any]:
    path, gradient = folder / probe.RECORD, folder / probe.GRADIENT
    record = Record(**json.loads(path.read_text(encoding="utf-8"))) if path.exists() else Record()
    if len(record.seconds) < probe.MIN_UPDATES:
        raise ScriptFailed(
            f"under {name}, the script has ended after {len(record.seconds)} uncompiled steps of a torch optimizer, "
            f"but {probe.MIN_UPDATES} are needed."
        )
    return record, numpy.load(gradient) if gradient.exists() else None
