"""Starts a script with the probe in all of its Python processes, and kills it once the probe has seen enough."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import psutil

from wavelet.tools.compare import probe
from wavelet.tools.compare.record import Record

_POLL_SECONDS = 0.1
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


def run_probed(
    name: str, arguments: Sequence[str], updates: int | None, variables: Mapping[str, str]
) -> ProbedRun | None:
    """Run Python with these arguments and further environment variables. The script prints to standard error.

    The result is None on all of torchrun's ranks but the first.

    Raises:
        ScriptFailed: The script has failed, or has made too few updates.
    """
    with tempfile.TemporaryDirectory(prefix="wavelet-compare-") as location:
        folder = Path(location)
        (folder / "sitecustomize.py").write_text(_SITECUSTOMIZE, encoding="utf-8")
        environment = {
            "PYTHONHASHSEED": "0",  # the order of a set of labels may decide their numbers
            "PYTHONUNBUFFERED": "1",
            **os.environ,
            **variables,
            "PYTHONPATH": os.pathsep.join(filter(None, [location, os.environ.get("PYTHONPATH")])),
            probe.VARIABLE: json.dumps(probe.ProbeRequest(location, updates, os.getpid())),
        }
        # In a session of its own, the script gets no Ctrl-C, after which it might save.
        process = subprocess.Popen([sys.executable, *arguments], env=environment, stdout=2, start_new_session=True)
        try:
            while process.poll() is None and not (folder / probe.STOPPED).exists():
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_SECONDS)
            if process.returncode:
                raise ScriptFailed(f"the script has failed under {name}, with exit code {process.returncode}.")
        finally:
            _kill_with_descendants(process)
        return _read(name, folder) if is_first_rank() else None


def is_first_rank() -> bool:
    """Whether this command is alone, or the first that torchrun has started."""
    return os.environ.get("RANK", "0") == "0"


def own_rendezvous() -> dict[str, str]:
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
        family = [root, *root.children(recursive=True)]
    for action in psutil.Process.suspend, psutil.Process.kill:
        for member in family:
            with suppress(psutil.NoSuchProcess):
                action(member)
    process.wait()


def _read(name: str, folder: Path) -> ProbedRun:
    path, gradient = folder / probe.RECORD, folder / probe.GRADIENT
    record = Record(**json.loads(path.read_text(encoding="utf-8"))) if path.exists() else Record()
    if len(record.seconds) < probe.MIN_UPDATES:
        raise ScriptFailed(
            f"under {name}, the script has ended after {len(record.seconds)} uncompiled steps of a torch optimizer, "
            f"but {probe.MIN_UPDATES} are needed."
        )
    return ProbedRun(record, numpy.load(gradient) if gradient.exists() else None)
