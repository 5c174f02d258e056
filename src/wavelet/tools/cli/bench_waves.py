"""`wavelet bench --demo-waves`: shows what the waves gain over a slow link, as a table and as timelines."""

import functools
import itertools
import statistics
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from wavelet._utils.text.tables import Table, ratio, show, significant
from wavelet._utils.turns import speedup_of_medians, speedups
from wavelet.tools.bench.launch import Event
from wavelet.tools.bench.provenance import bench_header
from wavelet.tools.bench.two_ranks.demo import BATCH_SIZE, TITLES, DemoTask, run_demo
from wavelet.tools.bench.two_ranks.timeline import IDLE, SENDING, Timeline, draw
from wavelet.tools.cli.bench_paired import demo_job
from wavelet.tools.report.outputfile import JsonFile
from wavelet.tools.report.progress import Bar, measuring

Turns = list[dict[str, Any]]
Rounds = dict[str, Turns]

_COLUMNS = 66
"""Of the slowest system's timeline. With its label it fits a terminal of 80."""


def bench_waves(seed: int, rounds: int | None, target: JsonFile | None) -> None:
    """Run the demo and print its results. ``target`` is the file of ``--json``, or None.

    Raises:
        RunFailed: A rank has failed.
    """
    job = demo_job("on two ranks: one DDP script under three launchers, and the paper's rule.")
    task = DemoTask(job, rounds or DemoTask.rounds, seed=seed, batch_size=BATCH_SIZE)
    with measuring("two ranks over an emulated link", len(TITLES) * (1 + task.rounds)) as bar:
        bar.update(0, "matching the link to a batch")
        found = run_demo(task, functools.partial(_advance, bar, task.rounds, itertools.count()))
    if target:
        target.write({**bench_header(), "waves": {**asdict(task), **found}})
    _show_link(found)
    _show_timelines(found["systems"])
    _show_speeds(found["systems"])
    _show_gains(found["systems"])


def _advance(bar: Bar, num_rounds: int, turns: Iterator[int], event: Event) -> None:
    phase = f"round {event['round']} of {num_rounds}" if event["round"] else "warming up"
    bar.update(next(turns), phase, TITLES[event["system"]])
    if not bar.is_visible:
        bar.say(f"{TITLES[event['system']]}: {phase}")


def _show_link(found: dict[str, Any]) -> None:
    megabits, megabytes = found["bits_per_second"] / 1e6, found["gradient_bytes"] / 1e6
    print(f"\nThe link is emulated: each transfer is delayed by its bytes, at {megabits:.0f} Mbit/s.")
    print(f"The whole gradient of {megabytes:.0f} MB then takes about as long as a plain batch,")
    print(f"{found['plain_seconds']:.2f} s. Both ranks run on this machine, and compute with one thread each.\n")


def _show_timelines(systems: Rounds) -> None:
    """Draw the same batches for all systems, from the last round."""
    timelines = {name: Timeline(**turns[-1]["timeline"]) for name, turns in systems.items()}
    seconds_per_column = max(timeline.ends[-1] for timeline in timelines.values()) / _COLUMNS
    print(f"Measured on rank 0. Digits number the batches, '{SENDING}' is sending, and '{IDLE}' is idle.\n")
    for name, timeline in timelines.items():
        computing, sending = draw(timeline, seconds_per_column)
        print(f"{TITLES[name]}: {len(timeline.ends)} batches in {timeline.ends[-1]:.1f} s")
        print(f"  computing  {computing}\n  sending    {sending}\n")


def _show_speeds(systems: Rounds) -> None:
    numbers = ("s per batch", "speed", "first loss", "last loss")
    table = Table("The same batches for all, without dropout", ("system", *numbers, "update"), numbers=numbers)
    for name, turns in systems.items():
        seconds = statistics.median(_seconds(turns))
        speed = speedup_of_medians(_seconds(turns), over=_seconds(systems["ddp"]))
        losses = significant(turns[0]["loss"]), significant(turns[-1]["loss"])
        table.row(TITLES[name], f"{seconds:.2f}", ratio(speed), *losses, "its own" if name == "neighbour" else "DDP's")
    show(table)
    print("Times are medians of the rounds. Losses are means of the first and last round.")
    print("The first three run the same DDP script, and have its update up to rounding.")
    print('The paper\'s rule is an engine with update="neighbour", which learns like a batch')
    print("of twice the size. The script pads each batch to its longest text and does not")
    print("sort by length, so under python it computes all of that padding.\n")


def _show_gains(systems: Rounds) -> None:
    print("Without a second wave, from the kernels and from skipping the padding:")
    print(f"  {_gain(systems['default'], over=systems['ddp'])} with wavelet run, over python")
    print("From a second wave and from sending only the embedding's used rows, on top:")
    for name in ("exact", "neighbour"):
        print(f"  {_gain(systems[name], over=systems['default'])} with {TITLES[name]}")


def _gain(turns: Turns, *, over: Turns) -> str:
    """Compare the table's median times, and give the range of the rounds."""
    gain = speedup_of_medians(_seconds(turns), over=_seconds(over))
    in_rounds = speedups(_seconds(turns), over=_seconds(over))
    return f"{gain:.2f} × ({min(in_rounds):.2f}–{max(in_rounds):.2f})"


def _seconds(turns: Turns) -> list[float]:
    return [turn["seconds"] for turn in turns]
