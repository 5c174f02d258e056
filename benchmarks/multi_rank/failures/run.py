"""Measures how soon, and with what message, one of two ranks ends when the other fails.

python benchmarks/multi_rank/failures/run.py [--cases kill cut]

Each rank has its own host and no launcher, which would end the other rank itself. The exchange has its default timeout
of 60 seconds, which the cases stop and cut have to wait for.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from wavelet.tools.bench import scripts
from wavelet.tools.bench.hosts import Hosts, why_not

sys.path.insert(0, str(Path(__file__).parents[2]))

from helpers import harness

HERE = Path(__file__).resolve().parent
CASES = {
    "kill": "kill -9 of rank 1",
    "kill-first": "kill -9 of rank 0, whose host keeps the store",
    "stop": "rank 1 stopped (SIGSTOP)",
    "cut": "the link of rank 1 cut",
    "forward": "an exception in rank 1's forward",
    "backward": "an exception in rank 1's backward",
    "memory": "out of memory on rank 1",
    "disk": "the disk full while saving",
    "interrupt": "Ctrl-C on rank 1",
}
BATCH = 150
LONGEST = 150.0
"""Seconds after which a case is called a hang."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--update", default="synchronous", help="the engine's update rule")
    parser.add_argument("--json", type=Path, default=HERE / "results.json")
    given = parser.parse_args()
    if reason := why_not():
        raise SystemExit(f"This benchmark needs network namespaces, but {reason}.")
    # A job in the background ignores Ctrl-C, and the ranks would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for kind in given.cases:
        with tempfile.TemporaryDirectory() as folder, Hosts(2) as hosts:
            ranks = _case(kind, given.update, Path(folder), hosts)
        harness.store_case(given.json, kind, {"update": given.update, "ranks": ranks})
    _report(harness.read_cases(given.json))


def _case(kind: str, update: str, folder: Path, hosts: Hosts) -> dict[str, Any]:
    """Start two ranks, let one fail, and wait for those that are left."""
    failing = 0 if kind == "kill-first" else 1
    inside = {"kill-first": "kill", "cut": "outside", "interrupt": "outside", "disk": "outside"}.get(kind, kind)
    marker = folder / "marker"
    arguments = ["train", str(HERE.parents[1] / "helpers" / "failing_job.py"), "--steps", "100000", "--update", update]
    if kind == "disk":
        (folder / "small").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "tmpfs", folder / "small"], check=True)
        arguments += ["--save", str(folder / "small" / "run"), "--every", str(BATCH + 1)]  # Just after the marker.
    processes = []
    try:
        for rank, host in enumerate(hosts):
            environment = {
                **os.environ, **host.environment(), "RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_RANK": "0",
                "MASTER_ADDR": hosts[0].address, "MASTER_PORT": "29500",
                "FAIL": f"{inside} {failing} {BATCH} {marker}",
            }  # fmt: skip
            command = host.command([sys.executable, "-m", "wavelet", *arguments])
            output = (folder / f"output{rank}").open("w")
            processes.append(subprocess.Popen(command, env=environment, stdout=output, stderr=output))
        start = _begin(kind, marker, hosts, processes)
        left = [rank for rank in range(2) if not (rank == failing and kind in ("kill", "kill-first", "stop"))]
        ended = _seconds_to_end({rank: processes[rank] for rank in left}, start)
    finally:
        for process in processes:
            process.kill()
            process.wait()
        if kind == "disk":
            subprocess.run(["umount", "--lazy", folder / "small"], check=True)
    said = {rank: _last_words(folder / f"output{rank}") for rank in left}
    return {
        str(rank): {"seconds": ended.get(rank), "exit_code": processes[rank].returncode, "says": said[rank]}
        for rank in left
    }


def _begin(kind: str, marker: Path, hosts: Hosts, processes: list[subprocess.Popen[bytes]]) -> float:
    """Wait for the moment, and do what is done from outside."""
    deadline = time.monotonic() + LONGEST
    while not marker.exists() or not marker.read_text(encoding="utf-8"):
        if time.monotonic() > deadline:
            raise RuntimeError(f"{kind}: the ranks never came to batch {BATCH}")
        time.sleep(0.01)
    if kind == "cut":
        hosts.cut(1)
    if kind == "interrupt":
        processes[1].send_signal(signal.SIGINT)
    if kind in ("cut", "interrupt"):
        return time.monotonic()
    return float(marker.read_text(encoding="utf-8"))  # one clock for all processes of a machine


def _seconds_to_end(processes: dict[int, subprocess.Popen[bytes]], start: float) -> dict[int, float]:
    """Return the seconds after which each rank ended. A rank that hangs is left out."""
    ended: dict[int, float] = {}
    while len(ended) < len(processes) and (seconds := time.monotonic() - start) < LONGEST:
        for rank, process in processes.items():
            if process.poll() is not None:
                ended.setdefault(rank, seconds)
        time.sleep(0.01)
    return ended


def _last_words(output: Path) -> str:
    lines = [line for line in output.read_text(encoding="utf-8").splitlines() if line.startswith("wavelet")]
    return lines[-1].replace(str(output.parent), "FOLDER") if lines else ""


def _report(cases: dict[str, Any]) -> None:
    rows = []
    for kind, case in cases.items():
        for rank, ended in case["ranks"].items():
            seconds = "never" if ended["seconds"] is None else f"{ended['seconds']:.1f}"
            rows.append([CASES[kind], rank, seconds, str(ended["exit_code"]), ended["says"]])
    scripts.print_markdown("When a rank fails", ("Failure", "Rank", "Seconds to exit", "Exit code", "Message"), rows)


if __name__ == "__main__":
    main()
