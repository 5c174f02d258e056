"""Runs the jobs of `wavelet bench` in paired rounds, and prints their tables."""

import functools
import math
from collections.abc import Sequence

from wavelet._utils.text.tables import Table, mebibytes, ratio, show, significant
from wavelet._utils.turns import RunFailed
from wavelet.jobs import load, names, suite
from wavelet.jobs.hub import ModelUnavailable
from wavelet.tools.bench.bf16 import BF16_CAVEAT
from wavelet.tools.bench.launch import Event
from wavelet.tools.bench.paired.named_loops import BF16_LOOPS, loop_of
from wavelet.tools.bench.paired.rounds import compare
from wavelet.tools.bench.paired.summary import GAINS, JobMeans, JobSummary, SpeedRatio, means, summarize
from wavelet.tools.bench.paired.task import PairedTask
from wavelet.tools.bench.provenance import bench_header
from wavelet.tools.cli.options import FINE_TUNING, load_job, refusing
from wavelet.tools.report.outputfile import JsonFile
from wavelet.tools.report.progress import Bar, measuring

_OFFLINE_DEMO = "char-gpt"
_STANDARD_ERRORS = 1.96
"""The half-width of a 95% confidence interval, in standard errors."""
_ON_SAME_STEPS = {"written", "default", "two-waves", "written-bf16", "default-bf16"}
"""The rows whose training losses compare. The others take further steps, as to find their fastest thread count."""
_MAY_FAIL = {"compiled", "sorted", "channels-last"}
"""A sound job need not compile, divide into parts or run in another layout, so these failures only get a line."""


def demo_job(comparison: str) -> str:
    """Return the name of the pretrained demo job, or of a built-in job if the pretrained model cannot be loaded.

    ``comparison`` ends the sentence that announces the pretrained job.
    """
    print("Loading pretrained MiniLM (a download of 90 MB the first time).", flush=True)
    with refusing(ValueError):
        try:
            load(suite.DEMO)
        except (ModelUnavailable, ImportError) as error:
            print(error, f"Without MiniLM, the demo trains the built-in model {_OFFLINE_DEMO}.", sep="\n", flush=True)
            return _OFFLINE_DEMO
    print("It learns which standard library package a docstring comes from,")
    print(comparison, flush=True)
    return suite.DEMO


def default_steps(job: str) -> int:
    """Return a job's default number of batches per round."""
    return suite.JOBS[job].steps if job in suite.JOBS else 20 if job in names() else 2


def bench_paired(tasks: Sequence[PairedTask], rows: Sequence[str], target: JsonFile | None) -> None:
    """Measure and print each job. The JSON file is rewritten after each, so an interruption keeps finished jobs.

    Args:
        tasks: One task for each job, with its number of rounds and its number of batches per round.
        rows: The names of the systems to compare with the plain loop as written, which always runs.
        target: The file of ``--json``, or None.
    """
    settings = FINE_TUNING.get()
    for task in tasks:  # refuse bad input before any time is spent
        if task.job in suite.JOBS:
            with refusing(ValueError):
                suite.data_file(task.job, settings.data if settings else None)
        else:
            load_job(task.job, seed=task.seed, batch_size=task.batch_size)
    header = bench_header()
    finished: list[JobSummary] = []
    for task in tasks:
        with measuring(task.job, task.rounds * len({"written", *rows})) as bar:
            finished.append(summarize(compare(task, rows, functools.partial(_advance, bar, task, {}))))
        if target:
            target.write({**header, "paired": finished, "means": means(finished)})
        show_job(finished[-1])
        if task.evaluate or BF16_LOOPS & _ON_SAME_STEPS & finished[-1]["rows"].keys():
            show_losses(finished[-1])
    show_means(means(finished))
    for job in finished:
        # A job that fails under autocast without Wavelet, as by calling ``numpy()``, still has its float32 results.
        optional = (_MAY_FAIL | BF16_LOOPS) if "written-bf16" in job["failures"] else _MAY_FAIL
        for row, failure in job["failures"].items():
            if row not in optional:
                raise RunFailed(f"{loop_of(row).title}: {failure['reason']}", failure["details"])


def _advance(bar: Bar, task: PairedTask, done: dict[str, int], row: str, event: Event) -> None:
    note = "warming up"
    if event["event"] == "round":
        done[row] = min(task.rounds, done.get(row, 0) + 1)
        note = f"loss {significant(event['training_loss'])}"
    bar.update(sum(done.values()), note, f"{task.job}: {loop_of(row).title}")
    if task.evaluate and not bar.is_visible and event["event"] == "round":  # as for the demo in a log or notebook
        bar.say(f"{loop_of(row).title}: round {done[row]} of {task.rounds}, {note}")


def show_job(job: JobSummary) -> None:
    """Print one job's table of speed and memory, followed by its failures, gains and schedule."""
    rows = job["rows"]
    columns = ("per s", "speed", "low–high", "MiB", "memory", "limit")
    batches = "1 batch" if job["steps"] == 1 else f"{job['steps']} batches"
    where = f" on each of {job['ranks']} ranks, {job['rate'] or 'loopback'}" if job["ranks"] > 1 else ""
    table = Table(f"{job['job']}: {job['rounds']} × {batches}{where}", ("system", *columns), numbers=columns)
    for name, row in rows.items():
        speed = significant(row["samples_per_second"], 3), ratio(row["ratio"]), _range(row)
        memory = mebibytes(row["peak_resident_bytes"]), ratio(row["memory_ratio"])
        table.row(loop_of(name).title, *speed, *memory, _percent(row["of_limit"]))
    show(table)
    print("per s: samples. speed and memory (peak resident): over the loop as written.")
    if job["ranks"] > 1:
        print("The loops without Wavelet run under DDP. The memory is the first rank's.")
    if rows["written"]["of_limit"]:
        print(f"limit: useful FLOPs over the {job['matmul_flops_per_second'] / 1e9:.0f} GFLOP/s of a matrix product.")
    if "grouped" in rows:
        print("* Other batches, grouped by length: compared by total time, not round by round.")
    if BF16_LOOPS & rows.keys():
        print(BF16_CAVEAT)
    for name, failure in job["failures"].items():
        print(f"{loop_of(name).title} fails: {failure['reason']}")
    for name, gain in job["gains"].items():
        print(f"{GAINS[name].title}: {gain['ratio']:.2f} × ({_range(gain)})")
    if default := rows.get("default"):
        print(f"Schedule: {default['schedule']}")
    if "default-bf16" in rows:
        print(f"Schedule in bf16: {rows['default-bf16']['schedule']}")
    print(flush=True)


def show_losses(job: JobSummary) -> None:
    """Print each system's training losses and, if they were measured, its validation loss and accuracy."""
    written = job["rows"]["written"]
    is_evaluated = written["validation_samples"] is not None
    columns = ("first round", "last round", *(("validation", "accuracy") if is_evaluated else ()))
    table = Table("Loss on the same batches", ("system", *columns), numbers=columns)
    for name, row in job["rows"].items():
        cells = [significant(row["first_loss"], 3), significant(row["last_loss"], 3)]
        if is_evaluated:
            cells += significant(row["validation_loss"], 4), _percent(row["validation_accuracy"])
        if name in _ON_SAME_STEPS or (is_evaluated and loop_of(name).changes_update):
            table.row(loop_of(name).title, *cells)
    show(table)
    if is_evaluated and any("update" in loop_of(name).options for name in job["rows"]):
        print("An asynchronous rule trains on one more batch in each round, which is not timed.")
    if written["validation_accuracy"] is not None and written["validation_samples"] is not None:
        print(describe_chance(written["validation_accuracy"], written["validation_samples"]))


def describe_chance(accuracy: float, num_samples: int) -> str:
    """Say how large a gap between two accuracies may be without meaning anything."""
    lowest, highest = _wilson_interval(accuracy, num_samples)
    return (
        f"On {num_samples:,} validation samples, chance allows an accuracy of {lowest:.0%} to {highest:.0%}.\n"
        "A gap within that 95% interval means nothing, since the systems differ\n"
        "in rounding and in the masks of any dropout."
    )


def _wilson_interval(share: float, num_samples: int) -> tuple[float, float]:
    """Return the 95% Wilson score interval. Unlike the normal approximation, it is not a point at 0% and 100%."""
    weight = _STANDARD_ERRORS**2 / num_samples
    center = (share + weight / 2) / (1 + weight)
    margin = math.sqrt(weight * share * (1 - share) + weight**2 / 4) / (1 + weight)
    return center - margin, center + margin


def show_means(means: JobMeans) -> None:
    """Print the geometric means, if there are several jobs."""
    if len(means["jobs"]) < 2:
        return
    columns = ("speed", "memory", "limit")
    table = Table(f"Geometric means over {', '.join(means['jobs'])}", ("system", *columns), numbers=columns)
    for name, row in means["rows"].items():
        table.row(loop_of(name).title, ratio(row["ratio"]), ratio(row["memory_ratio"]), _percent(row["of_limit"]))
    show(table)
    for name, gain in means["gains"].items():
        print(f"{GAINS[name].title}: {gain['ratio']:.2f} ×")


def _range(spread: SpeedRatio) -> str:
    return "–" if spread["lowest"] is None else f"{spread['lowest']:.2f}–{spread['highest']:.2f}"


def _percent(share: float | None) -> str:
    return "–" if share is None else f"{share:.0%}"
