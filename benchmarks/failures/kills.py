"""Kills a random one of four ranks every minute, for ten minutes; torchrun starts them again. Does the loss fall?

python benchmarks/failures/kills.py 'ParameterServer(4)' 'Gossip(4)' 'Gossip(4, "ring")' 'DiLoCo(20)'
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

from wavelet.report.machine import machine, versions
from wavelet.report.outputfile import JsonFile

HERE = Path(__file__).resolve().parent
FILE = HERE / "kills.json"


class Entry(NamedTuple):
    """One batch of one rank."""

    time: float
    rank: int
    process: int
    loss: float


def main() -> int:
    """Train under each exchange, all at once, and write what came of it. Gives 0 if every loss fell."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("exchanges", nargs="+", help="as wavelet train takes them")
    parser.add_argument("--minutes", type=int, default=10, help="with a kill in each (10)")
    given = parser.parse_args()
    with ThreadPoolExecutor(len(given.exchanges)) as pool:
        found = list(pool.map(lambda exchange: survive(exchange, given.minutes), given.exchanges))
    known = json.loads(FILE.read_text(encoding="utf-8"))["exchanges"] if FILE.exists() else {}
    known |= dict(zip(given.exchanges, found, strict=True))
    JsonFile(FILE, force=True).write({"exchanges": known, "machine": machine(), "versions": versions()})
    write_page()
    return 0 if all(each["last loss"] < each["first loss"] for each in found) else 1


def survive(exchange: str, minutes: int) -> dict[str, Any]:
    """Seconds until training went on after each kill, and the mean loss of the first and the last seconds."""
    chance = random.Random(exchange)
    with tempfile.TemporaryDirectory() as name:
        diary, errors = Path(name) / "diary", Path(name) / "errors"
        diary.touch()
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4"]
        command += ["--max-restarts", "1000", "-m", "wavelet", "train", str(HERE / "mortal.py"), "--steps", "10000000"]
        command += ["--save", f"{name}/run", "--every", "100", "--resume", "auto", "--exchange", exchange]
        command += ["--update", "predicted"]
        environment = {**os.environ, "DIARY": str(diary), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with errors.open("w") as said, subprocess.Popen(command, env=environment, stdout=said, stderr=said) as run:
            kills = []
            for _ in range(minutes):
                time.sleep(60)
                victim = chance.randrange(4)
                process = next(each.process for each in reversed(read(diary)) if each.rank == victim)
                with suppress(ProcessLookupError):  # the ranks are still starting again
                    os.kill(process, signal.SIGKILL)
                    kills.append(time.monotonic())
            time.sleep(60)
            run.terminate()
        entries, lost = read(diary), re.findall(r"and (\d+) batches are lost", errors.read_text(encoding="utf-8"))
    return {
        "kills": len(kills),
        "seconds until it went on": [until_it_went_on(entries, kill) for kill in kills],
        "batches lost": list(map(int, lost)),  # as each rank that was left has said
        "batches": len(entries),
        "first loss": mean(entry.loss for entry in entries if entry.time < entries[0].time + 5),
        "last loss": mean(entry.loss for entry in entries if entry.time > entries[-1].time - 10),
    }


def read(diary: Path) -> list[Entry]:
    """What the ranks have written, but for a last line that is not whole."""
    lines = diary.read_text(encoding="utf-8").split("\n")[:-1]
    parts = (line.split() for line in lines)
    return [Entry(float(when), int(rank), int(process), float(loss)) for when, rank, process, loss in parts]


def until_it_went_on(entries: list[Entry], kill: float) -> float | None:
    """Seconds from a kill to the first batch of a new process; None if there was none."""
    before = {entry.process for entry in entries if entry.time < kill}
    return next((entry.time - kill for entry in entries if entry.process not in before), None)


def write_page() -> None:
    """Of all that were ever measured."""
    found = json.loads(FILE.read_text(encoding="utf-8"))
    lines = [
        "# A kill every minute\n",
        "Four ranks on one machine, one of which is killed at random each minute. torchrun starts all again, and they "
        "go on from the last checkpoint; there is one every 100 batches. The runs shared the machine, so most of the "
        "seconds are Python's start; a kill that would have come before a run went on is left out.\n",
        "    python benchmarks/failures/kills.py " + " ".join(map(shlex.quote, found["exchanges"])) + "\n",
        "| exchange | kills | went on after, s | batches lost, median | loss in the first 5 s | in the last 10 s |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for exchange, each in found["exchanges"].items():
        seconds = [float("inf") if second is None else second for second in each["seconds until it went on"]]
        times = f"{median(seconds):.0f}, at most {max(seconds):.0f}"
        losses = f"{each['first loss']:.3f} | {each['last loss']:.3f}"
        lines.append(f"| `{exchange}` | {each['kills']} | {times} | {median(each['batches lost']):.0f} | {losses} |")
    FILE.with_suffix(".md").write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
