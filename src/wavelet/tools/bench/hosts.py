"""Simulates hosts on one machine, as bridged network namespaces with rate-limited links and their own cores.

This lets benchmarks and tests run several ranks over a slow network. It needs Linux and root.
"""

import atexit
import contextlib
import functools
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from wavelet._utils.interrupts import interrupts_later
from wavelet._utils.termination import exiting_on_termination
from wavelet._utils.text.quantities import bits_per_second

INTERFACE = "eth0"
"""The name of the network interface in every host."""

_MOST = 250
_SECONDS_OF_BURST = 0.002
_LEAST_BURST = 16_384
_LARGEST_PACKET = 65_536
_SECONDS_IN_QUEUE = "50ms"


@dataclass(frozen=True)
class Host:
    """A simulated host.

    Args:
        name: The name of the host's network namespace.
        address: The IPv4 address at which the other hosts reach this host.
        cores: The cores that the host's commands may run on. Hosts share cores only if there are more hosts than cores.
    """

    name: str
    address: str
    interface: str
    cores: tuple[int, ...]

    def command(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` in this host's namespace and on its cores."""
        cores = ",".join(map(str, self.cores))
        return ["ip", "netns", "exec", self.name, "taskset", "--cpu-list", cores, *argv]

    def environment(self) -> dict[str, str]:
        """Variables for a command of this host: gloo's interface, and as many threads as cores."""
        return {"GLOO_SOCKET_IFNAME": self.interface, "OMP_NUM_THREADS": str(len(self.cores))}


class Hosts(Sequence[Host]):
    """A context manager that creates simulated hosts. On exit it kills their processes and removes the hosts.

    The hosts are invisible outside their namespaces, and can reach only each other. Namespaces that a killed process
    has left behind are removed at the next start.

    Args:
        rate: The bandwidth of each link in each direction, such as ``"500mbit"``; None for no limit.

    Raises:
        ValueError: `count` or `rate` is invalid.
        NetworkError: On entering, if this machine cannot simulate hosts. `why_not` gives the reason.
    """

    def __init__(self, count: int, *, rate: str | None = None) -> None:
        if not 1 <= count <= _MOST:
            raise ValueError(f"{count} hosts are not possible: give 1 to {_MOST}")
        self._count = count
        self._bits = None if rate is None else bits_per_second(rate)
        self._hosts: list[Host] = []

    def __enter__(self) -> Hosts:
        sweep()
        with contextlib.ExitStack() as stack:
            self._namespaces = stack.enter_context(Namespaces())
            self._make()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        self._hosts = []

    def __len__(self) -> int:
        return len(self._hosts)

    def __getitem__(self, number: int) -> Host:  # type: ignore[override]  # no slices
        return self._hosts[number]

    def cut(self, number: int) -> None:
        """Pull the cable of a host: what it sends is lost, what is sent to it too, and nobody is told."""
        ip("-netns", self._switch, "link", "set", f"port{number}", "down")

    def mend(self, number: int) -> None:
        """Reconnect a host after `cut`."""
        ip("-netns", self._switch, "link", "set", f"port{number}", "up")

    def _make(self) -> None:
        self._switch = self._namespaces.add("switch")
        ip("-netns", self._switch, "link", "add", "bridge", "type", "bridge")
        ip("-netns", self._switch, "link", "set", "bridge", "addrgenmode", "none", "up")
        for number in range(self._count):
            self._hosts.append(self._make_host(number))

    def _make_host(self, number: int) -> Host:
        switch, port = self._switch, f"port{number}"
        host = Host(
            self._namespaces.add(f"host{number}"), f"10.77.0.{number + 1}", INTERFACE, cores_of(number, self._count)
        )
        ip("-netns", switch, "link", "add", port, "type", "veth", "peer", "name", INTERFACE, "netns", host.name)
        ip("-netns", host.name, "link", "set", "lo", "up")
        ip("-netns", host.name, "address", "add", f"{host.address}/24", "dev", INTERFACE)
        for namespace, link in ((switch, port), (host.name, INTERFACE)):
            # Without link-local addresses there is no traffic but that of the programs.
            ip("-netns", namespace, "link", "set", link, "addrgenmode", "none")
            self._limit(namespace, link)
        ip("-netns", switch, "link", "set", port, "master", "bridge")
        ip("-netns", switch, "link", "set", port, "up")
        ip("-netns", host.name, "link", "set", INTERFACE, "up")
        return host

    def _limit(self, namespace: str, link: str) -> None:
        """Limit the rate at which one end of a link sends. The switch's end limits what the host receives."""
        if self._bits is None:
            return
        burst = max(round(self._bits / 8 * _SECONDS_OF_BURST), _LEAST_BURST)
        # A packet larger than the burst would be cut into frames by the cores that should compute, whereas a real
        # network card does that itself. At higher rates, packets are smaller than the burst anyway.
        ip("-netns", namespace, "link", "set", link, "gso_max_size", str(min(burst * 5 // 8, _LARGEST_PACKET)))
        limits = ("rate", f"{self._bits}bit", "burst", str(burst), "latency", _SECONDS_IN_QUEUE)
        tc("-netns", namespace, "qdisc", "add", "dev", link, "root", "tbf", *limits)


def link_sent_bytes(interface: str) -> int:
    """Return the bytes that this process's host has sent through `interface` so far, headers included."""
    return int(psutil.net_io_counters(pernic=True)[interface].bytes_sent)


@functools.cache
def why_not() -> str | None:
    """Try to create a host. Return a clause that says why this machine cannot, or None if it can."""
    if not sys.platform.startswith("linux"):
        return "network namespaces are a thing of Linux"
    for command, package in (("ip", "iproute2"), ("tc", "iproute2"), ("taskset", "util-linux")):
        if shutil.which(command) is None:
            return f"the command {command} is not there: install {package}"
    if os.geteuid() != 0:
        return "only root may make network namespaces"
    try:
        with Hosts(1, rate="1gbit"):
            return None
    except NetworkError as error:
        return str(error)


def cores_of(number: int, count: int) -> tuple[int, ...]:
    """Return share `number` of `count` equal shares of this process's cores. Too few cores are reused in turn."""
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else list(range(os.cpu_count() or 1))
    share = len(cores) // count
    return tuple(cores[number * share : (number + 1) * share]) if share else (cores[number % len(cores)],)


_FOLDER = Path("/run/netns")
_NAME = re.compile(r"wavelet-(?P<pid>\d+)-(?P<started>\d+)-\d+-\w+")
_SECONDS_TO_DIE = 5.0

_numbers = itertools.count()


class NetworkError(RuntimeError):
    """A command of iproute2 failed. The message has the last line of its error output."""


def ip(*arguments: str) -> str:
    """Run the command `ip`, and return its output.

    Raises:
        NetworkError: The command failed, or is not installed.
    """
    return _run("ip", *arguments)


def tc(*arguments: str) -> str:
    """Run the command `tc`, and return its output. Raises `NetworkError` as `ip` does."""
    return _run("tc", *arguments)


def sweep() -> None:
    """Remove Wavelet's namespaces whose owning process has ended, and kill the processes in them."""
    for path in _FOLDER.glob("wavelet-*"):
        match = _NAME.fullmatch(path.name)
        if match and _started(int(match["pid"])) != int(match["started"]):
            with contextlib.suppress(NetworkError):  # somebody else may sweep at the same time
                _remove(path.name)


class Namespaces:
    """A context manager that owns network namespaces. `sweep` removes any that a `kill -9` leaves behind.

    A name carries its owner's process id and the time when that process started, so that nobody removes what is in use.

    On exit, all processes in the namespaces are killed. Ctrl-C, SIGTERM and SIGHUP exit the context too. The last two
    do so only if the program has no handler of its own, and the context was entered in the main thread.
    """

    def __init__(self) -> None:
        self._owner = os.getpid()
        self._prefix = f"wavelet-{self._owner}-{_started(self._owner)}-{next(_numbers)}"
        self._names: list[str] = []

    def add(self, label: str) -> str:
        """Create a namespace, and return its name, which ends in `label`.

        Raises:
            NetworkError: The namespace cannot be created.
        """
        name = f"{self._prefix}-{label}"
        self._names.append(name)  # recorded first, since an interrupt may come right after the creation
        ip("netns", "add", name)
        return name

    def __enter__(self) -> Namespaces:
        atexit.register(self._remove_all)  # for an exception between two lines of a `with` statement
        self._signals = exiting_on_termination()
        self._signals.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            with interrupts_later():
                self._remove_all()
                atexit.unregister(self._remove_all)
        finally:
            self._signals.__exit__(None, None, None)

    def _remove_all(self) -> None:
        if os.getpid() != self._owner:  # a forked child exits too, and must not remove its parent's namespaces
            return
        while self._names:
            with contextlib.suppress(NetworkError):  # it was never made
                _remove(self._names[-1])
            self._names.pop()


def _run(*command: str) -> str:
    try:
        # A session of its own: Ctrl-C in a terminal must not end the command that cleans up.
        done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, check=False)
    except FileNotFoundError:
        raise NetworkError(f"the command {command[0]} is not there") from None
    if done.returncode:
        said = done.stderr.strip().splitlines()
        raise NetworkError(f"{' '.join(command)}: {said[-1] if said else f'exit code {done.returncode}'}")
    return done.stdout


def _started(pid: int) -> int | None:
    """Return when a process started, in clock ticks since boot; None if there is no such process."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    fields = text.rpartition(")")[2].split()
    return None if fields[0] in "ZX" else int(fields[19])


def _remove(name: str) -> None:
    """End all processes in a namespace, then remove it with all its links.

    Raises:
        NetworkError: There is no such namespace.
    """
    end = time.monotonic() + _SECONDS_TO_DIE
    while (pids := ip("netns", "pids", name).split()) and time.monotonic() < end:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(0.02)
    ip("netns", "delete", name)
