"""Runs inside the script: seeds it, times its updates, records its first gradient, and holds it still between turns.

Until that gradient exists, Wavelet draws torch's own dropout masks, so both runs use the same random numbers. Nothing
here imports torch before the script does.
"""

import atexit
import json
import os
import random
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import psutil

from wavelet.integrations.launcher.first_call import before_first_module_call
from wavelet.integrations.launcher.imports import watching_imports
from wavelet.tools.compare.record import Record

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from wavelet.tools.compare.first_update import FirstUpdate

VARIABLE = "WAVELET_COMPARE"
RECORD, GRADIENT, WAITING, STOPPED = "record.json", "gradient.npy", "waiting", "stopped"
"""The files in a run's folder. The command removes `WAITING` to give the run its next turn."""
MIN_UPDATES = 4
UPDATES_ON_CPU = 20
UPDATES_ON_GPU = 200
"""There, programs begin after twenty forwards, and then capture their graphs."""
POLL_SECONDS = 0.05


class ProbeRequest(NamedTuple):
    """The value of `VARIABLE`.

    Args:
        updates: The number of updates after which the run is killed, or None for the device's default.
        room_for_turns: The run takes turns only if the free memory is at least this multiple of its own peak.
        parent: The id of the command's process.
    """

    folder: str
    updates: int | None
    room_for_turns: float
    parent: int


def start() -> None:
    """Begin to watch this process."""
    _Probe(ProbeRequest(*json.loads(os.environ[VARIABLE])))


class _Probe:
    """An update ends where a weight is stepped again, so a script may have several optimizers, or replace them."""

    def __init__(self, request: ProbeRequest) -> None:
        self._request, self._folder = request, Path(request.folder)
        self._seed = int(os.environ.get("RANK", os.environ.get("LOCAL_RANK", "0")))
        self._record = Record()
        self._stepped: set[tuple[type, int]] = set()  # by the class too, since one optimizer may step another
        self._first: FirstUpdate | None = None
        self._began: float | None = None
        self._starts: list[Any] = []  # of the updates after the first: the host's time, or a GPU's event
        self._ends: list[Any] = []
        self._is_first_rank = True
        self._takes_turns = False
        random.seed(self._seed)
        self._watching = ExitStack()
        self._watching.enter_context(watching_imports({"torch": self._on_torch, "numpy.random": self._on_numpy}))
        self._watching.enter_context(before_first_module_call(self._begin))

    def _on_numpy(self, module: ModuleType) -> None:
        module.seed(self._seed)
        module.bit_generator.randbits = random.Random(self._seed).getrandbits  # the entropy of ``default_rng()``

    def _on_torch(self, torch: ModuleType) -> None:
        from wavelet._utils._torch.optimizers import add_step_listener
        from wavelet.tools.compare.first_update import FirstUpdate

        torch.manual_seed(self._seed)
        self._first = FirstUpdate(self._record, self._folder / GRADIENT)
        add_step_listener(self._before_step)

    def _begin(self) -> None:
        self._began = time.perf_counter()

    def _before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        assert self._first is not None
        weights = {(type(optimizer), id(weight)) for group in optimizer.param_groups for weight in group["params"]}
        if not self._starts:
            self._before_first_step(optimizer, has_closure)
        elif self._stepped.isdisjoint(weights):
            self._stepped |= weights
            return
        else:
            self._ends.append(self._now())
            self._first.end()
        self._stepped = weights
        default = UPDATES_ON_GPU if self._record.device == "cuda" else UPDATES_ON_CPU
        if len(self._starts) + 1 >= (self._request.updates or default):
            self._stop()
        if len(self._ends) == 1:  # the optimizer now has its state
            self._takes_turns = self._can_take_turns()
        if self._takes_turns:
            self._wait_for_turn()
        self._starts.append(self._now())

    def _before_first_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        import torch.distributed as dist

        from wavelet.integrations.launcher.patch import CommandPatch

        assert self._first is not None
        self._record.has_launcher = CommandPatch.active() is not None
        self._record.seconds = [0.0 if self._began is None else time.perf_counter() - self._began]
        self._is_first_rank = not (dist.is_available() and dist.is_initialized() and dist.get_rank())
        self._first.before_step(optimizer, has_closure=has_closure, saves=self._is_first_rank)
        atexit.register(self._write)  # the script may have fewer updates than were asked for

    def _now(self) -> Any:
        """A GPU is not waited for, since the host would then no longer run ahead of it."""
        if self._record.device != "cuda":
            return time.perf_counter()
        event = sys.modules["torch"].cuda.Event(enable_timing=True)
        event.record()
        return event

    def _can_take_turns(self) -> bool:
        """A pause would drain a GPU's queue and hide an exchange, and a second run may need a process group's port."""
        import torch
        import torch.distributed as dist

        from wavelet.devices.available_memory import available_bytes
        from wavelet.tools.report.machine import peak_resident_bytes

        if self._record.device != "cpu" or (dist.is_available() and dist.is_initialized()):
            return False
        return available_bytes(torch.device("cpu")) >= self._request.room_for_turns * peak_resident_bytes()

    def _wait_for_turn(self) -> None:
        """The loader's workers are suspended meanwhile, since they would otherwise load in time that is not counted."""
        workers = descendants(psutil.Process())
        signal_all(workers, psutil.Process.suspend)
        waiting = self._folder / WAITING
        waiting.touch()
        while waiting.exists():
            if not psutil.pid_exists(self._request.parent):
                signal_all(workers, psutil.Process.kill)
                os._exit(1)
            time.sleep(POLL_SECONDS)
        signal_all(workers, psutil.Process.resume)

    def _write(self) -> None:
        from wavelet.tools.report.machine import peak_resident_bytes

        self._record.seconds[1:] = map(_seconds_between, self._starts, self._ends)
        self._record.peak_bytes = peak_resident_bytes()
        if self._is_first_rank:
            (self._folder / RECORD).write_text(json.dumps(asdict(self._record)), encoding="utf-8")

    def _stop(self) -> None:
        """Wait to be killed. No error may leave from here, since the script could answer it by saving."""
        import torch.distributed as dist

        try:
            self._write()
            if (summary := sys.modules.get("wavelet.integrations.summary")) is not None:
                print(file=sys.stderr)  # a progress bar has not ended its line
                summary.SUMMARY.report()
            if dist.is_available() and dist.is_initialized():
                with suppress(RuntimeError):  # another rank may have been killed just after its barrier
                    dist.barrier()
            (self._folder / STOPPED).touch()
            while psutil.pid_exists(self._request.parent):
                time.sleep(POLL_SECONDS)
        except BaseException:
            sys.excepthook(*sys.exc_info())
        os._exit(1)


def descendants(process: psutil.Process) -> list[psutil.Process]:
    """Return all but multiprocessing's resource tracker, which removes a killed run's semaphores and then exits."""
    found = []
    for child in process.children(recursive=True):
        with suppress(psutil.Error):
            if "multiprocessing.resource_tracker" not in " ".join(child.cmdline()):
                found.append(child)
    return found


def signal_all(processes: Iterable[psutil.Process], action: Callable[[psutil.Process], None]) -> None:
    """Suspend, resume or kill those of the processes that still exist, and allow it."""
    for process in processes:
        with suppress(psutil.Error):
            action(process)


def _seconds_between(start: Any, end: Any) -> float:
    if isinstance(end, float):
        return float(end - start)
    end.synchronize()
    return float(start.elapsed_time(end)) / 1000
