"""Running a benchmark script as two ranks on namespace hosts, and collecting its results in one file."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

from wavelet.bench.hosts import Hosts, why_not
from wavelet.devices.allocator import VARIABLE, allocator_in_use, install_pool
from wavelet.jobs import FineTuning, load
from wavelet.jobs.suite import data_file
from wavelet.report.machine import machine, versions
from wavelet.report.outputfile import JsonFile

NUM_RANKS = 2
_AS_RANK = "--as-rank"


def download(name: str, folder: str | Path | None) -> None:
    """Check the data and cache the model, which the hosts cannot download."""
    try:
        data_file(name, str(folder))
        if not os.environ.get("HF_HUB_OFFLINE"):
            load(name, fine_tuning=FineTuning(str(folder)))
    except ValueError as error:
        raise SystemExit(str(error)) from None


def run_ranks(script: str, rate: str | None, **task: Any) -> bool:
    """Run ``script`` on each host, where `dispatch` receives ``task``. Returns whether all ranks succeeded.

    The hosts reach only each other, so pretrained models must be cached.
    """
    if reason := why_not():
        raise SystemExit(f"This benchmark needs network namespaces, but {reason}.")
    with tempfile.TemporaryDirectory() as folder, Hosts(NUM_RANKS, rate=rate) as hosts:
        ranks = [
            subprocess.Popen(
                host.command([sys.executable, script, _AS_RANK, str(rank), folder, json.dumps(task, default=str)]),
                env={**os.environ, **host.environment(), VARIABLE: "pool", "HF_HUB_OFFLINE": "1"},
            )
            for rank, host in enumerate(hosts)
        ]
        while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
            time.sleep(0.2)
    return [rank.wait() for rank in ranks] == [0] * NUM_RANKS


def dispatch(main: Callable[[], None], rank_main: Callable[..., None]) -> None:
    """Call ``main``, or, in a process that `run_ranks` has started, join the group and call ``rank_main(**task)``."""
    if sys.argv[1:2] != [_AS_RANK]:
        main()
        return
    rank, folder, task = sys.argv[2:]
    install_pool()
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=int(rank), world_size=NUM_RANKS)
    rank_main(**json.loads(task))
    dist.barrier()
    dist.destroy_process_group()


def gather(value: Any) -> list[Any]:
    """Return every rank's value."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def conditions() -> dict[str, Any]:
    """Describe what this rank measures on."""
    threads = torch.get_num_threads()
    return {"machine": machine(), "versions": versions(), "allocator": allocator_in_use(), "threads": threads}


def read_results(path: str | Path) -> dict[str, Any]:
    """Return what `store` has written, if anything."""
    return json.loads(Path(path).read_text(encoding="utf-8")) if Path(path).exists() else {}


def store(path: str | Path, section: str, entries: Mapping[str, Any]) -> None:
    """On rank 0, replace some entries of a section of a JSON file, which other invocations may write to as well."""
    import fcntl

    if dist.is_initialized() and dist.get_rank():
        return
    folder = os.open(Path(path).parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        results = read_results(path)
        results.setdefault(section, {}).update(entries)
        JsonFile(Path(path), force=True).write(results)
    finally:
        os.close(folder)


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Format the median and, of several values, the range."""
    if not values:
        return "–"
    return f"{median(values):{form}}" + f" ({min(values):{form}}–{max(values):{form}})" * (len(values) > 1)


def print_markdown(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table that is readable in a terminal and can be pasted into the manual."""
    widths = [max(3, *map(len, cells)) for cells in zip(columns, *rows, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    print(f"\n{title}\n")
    for first, *rest in (columns, rule, *rows):
        print("|", " | ".join([first.ljust(widths[0]), *map(str.rjust, rest, widths[1:])]), "|", flush=True)
