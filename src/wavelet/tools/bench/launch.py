"""Starts a benchmark's worker processes and talks to them. Both ends of the protocol are here.

A worker reads a pickled call from one line of standard input, and writes events as lines of JSON on standard output.
After `pause` it waits for a line, which starts its next turn. Its last event is ``result`` or ``failed``.
"""

import contextlib
import json
import os
import pickle
import queue
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import IO, Any

from wavelet._utils.turns import RunFailed
from wavelet.tools.bench.hosts import Host

SILENCE_LIMIT = 900.0
"""The seconds after which workers that send nothing count as failed."""

_SECONDS_TO_LEAVE = 10.0
_ERROR_TAIL = 2000
_NOTICE = "progress"
"""The event after which a worker continues without waiting."""

Event = dict[str, Any]
_Inbox = queue.Queue[tuple[int, Event]]

_events: IO[str] | None = None


@dataclass(frozen=True)
class Launch:
    """How to start one worker.

    Args:
        work: What the worker calls. It is pickled, and returns the fields of the event ``result``.
        environment: All environment variables of the process.
        host: The simulated host to run on, or None.
    """

    work: Callable[[], Event]
    environment: Mapping[str, str] = field(repr=False)
    host: Host | None = None


class Workers:
    """The processes of one system, which take their turns together. Leaving the context ends them.

    Args:
        on_notice: A callback for the ``progress`` events of the first worker.
        timeout: The seconds for which all workers may be silent; None for no limit.
    """

    def __init__(
        self,
        launches: Sequence[Launch],
        on_notice: Callable[[Event], None] = lambda event: None,
        *,
        timeout: float | None = SILENCE_LIMIT,
    ) -> None:
        self._launches, self._on_notice, self._timeout = launches, on_notice, timeout
        self._inbox: _Inbox = queue.Queue()
        self._processes: list[_Process] = []
        self._finished: set[int] = set()

    def __enter__(self) -> Workers:
        with contextlib.ExitStack() as stack:
            stack.callback(self.close)
            for rank, launch in enumerate(self._launches):
                self._processes.append(_Process(launch, rank, self._inbox))
            stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self._finished.clear()
        self.close()

    def close(self) -> None:
        """End the processes. Those that have sent their result get time to end their own helpers."""
        with contextlib.ExitStack() as stack:
            for process in self._processes:
                stack.callback(process.kill)
            processes, self._processes = self._processes, []
            for rank, process in enumerate(processes):
                if rank in self._finished:
                    process.wait()

    def turn(self) -> list[Event]:
        """Let the paused workers continue together, and `receive` their answers."""
        for process in self._processes:
            process.write("go")
        return self.receive()

    def receive(self) -> list[Event]:
        """Wait until every worker has paused or sent its result, and return those events in the order of the ranks.

        Raises:
            RunFailed: A worker failed, ended without a result, or exceeded the timeout. All workers have been ended.
        """
        try:
            return self._receive()
        except RunFailed:
            self.close()
            raise

    def _receive(self) -> list[Event]:
        answers: dict[int, Event] = {}
        while len(answers) < len(self._processes):
            try:
                rank, event = self._inbox.get(timeout=self._timeout)
            except queue.Empty:
                raise RunFailed(f"no heartbeat for {self._timeout:.0f} s", self._processes[0].printed()) from None
            kind = event["event"]
            if kind == "failed":
                raise RunFailed(event["reason"], event["traceback"])
            if kind == "end":
                if rank not in self._finished:
                    raise RunFailed(self._processes[rank].how_it_ended(), self._processes[rank].printed())
            elif kind != _NOTICE:
                answers[rank] = event
                if kind == "result":
                    self._finished.add(rank)
            elif rank == 0:
                self._on_notice(event)
        return [answers[rank] for rank in sorted(answers)]


class _Process:
    """A running worker. A thread puts its events into the inbox, and ``end`` when it has closed its output."""

    def __init__(self, launch: Launch, rank: int, inbox: _Inbox) -> None:
        command, host = [sys.executable, "-m", "wavelet.tools.bench.worker"], launch.host
        call = pickle.dumps(launch.work).hex()
        self._errors: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            host.command(command) if host else command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            env={**launch.environment, "PYTHONSAFEPATH": "1", **(host.environment() if host else {})},
            encoding="utf-8",
        )
        self.write(call)
        threading.Thread(target=self._listen, args=(rank, inbox), daemon=True).start()

    def write(self, line: str) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # a worker that has ended says so on its output
            print(line, file=self._process.stdin, flush=True)

    def wait(self) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_SECONDS_TO_LEAVE)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        with contextlib.suppress(BrokenPipeError):
            assert self._process.stdin is not None
            self._process.stdin.close()
        self._errors.close()

    def how_it_ended(self) -> str:
        code = self._process.wait()
        return f"a process was ended by signal {-code}" if code < 0 else f"a process ended with exit code {code}"

    def printed(self) -> str:
        """Return the end of what the process wrote to standard error."""
        self._errors.seek(0, os.SEEK_END)
        self._errors.seek(max(0, self._errors.tell() - _ERROR_TAIL))
        return self._errors.read().decode(errors="replace")

    def _listen(self, rank: int, inbox: _Inbox) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                inbox.put((rank, json.loads(line)))
        inbox.put((rank, {"event": "end"}))


def serve() -> None:
    """In a worker, make the call that is on standard input, and send what it returns or raises."""
    global _events
    # What the job prints must not mix with the events, so standard output becomes standard error.
    _events = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    try:
        work = pickle.loads(bytes.fromhex(sys.stdin.readline()))
        send("result", **work())
    except KeyboardInterrupt, BrokenPipeError:
        os._exit(130)
    except Exception as error:
        send("failed", reason=reason(error), traceback=traceback.format_exc())
        os._exit(1)  # threads of a broken process group may not end


def send(event: str, **fields: Any) -> None:
    """In a worker, send an event."""
    print(json.dumps({"event": event, **fields}), file=_events, flush=True)


def pause(event: str, **fields: Any) -> None:
    """In a worker, send an event and wait for the next turn.

    Raises:
        BrokenPipeError: The benchmark has ended.
    """
    send(event, **fields)
    if not sys.stdin.readline():
        raise BrokenPipeError


def reason(error: BaseException) -> str:
    """Return an error's type and first line, or its first two lines where the first only leads in."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    lead = " ".join(lines[:2]) if lines and lines[0].endswith(":") else "".join(lines[:1])
    return f"{type(error).__name__}: {lead}" if lead else type(error).__name__
