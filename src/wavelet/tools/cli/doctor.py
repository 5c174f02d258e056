"""`wavelet doctor`: says what this machine offers, and compares the engine with the plain loop on a device."""

from __future__ import annotations

import functools
import sys
import textwrap
from contextlib import redirect_stdout
from dataclasses import asdict
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, Any

import typer

from wavelet._utils.phases import listening
from wavelet._utils.text.tables import Table, mebibytes, show
from wavelet._utils.turns import RunFailed
from wavelet.jobs.catalogue import DEMO
from wavelet.tools.cli.options import (
    BatchSize,
    CommandError,
    Force,
    Json,
    first_batches,
    json_file,
    load_job,
    set_threads,
)
from wavelet.tools.report.machine import machine, versions
from wavelet.tools.report.phase_log import PhaseLog

if TYPE_CHECKING:
    from wavelet.tools.bench.device_check import WayResult
    from wavelet.tools.bench.host_time import HostTime
    from wavelet.tools.bench.kernel_times import KernelTime

_WIDTH = 80
_MARKS = {"good": "✓", "advice": "!", "missing": "✗"}
_NUM_BATCHES, _NUM_ROUNDS, _SAMPLES_ON_GPU = 4, 5, 512
_NUM_KERNEL_ROUNDS = 15
"""The number of timing rounds per kernel. A round takes only milliseconds."""


def doctor(
    device: Annotated[
        str | None, typer.Option(help="Compare gradients, speed and memory with the plain loop on cpu or cuda.")
    ] = None,
    speed: Annotated[
        bool, typer.Option("--speed", help="Compare on all cores, or on --device. Also time each kernel and the host.")
    ] = False,
    job: Annotated[str | None, typer.Option(help="What to compare on.", show_default="pretrained MiniLM")] = None,
    batch_size: BatchSize = None,
    json: Json = None,
    force: Force = False,
) -> None:
    """Say what Wavelet can do on this machine and what is missing, or try it on a device."""
    from wavelet.tools.cli.diagnoses import conclude, diagnose

    if speed:
        device = device or "cpu"
        if missing := [name for name in ("transformers", "peft") if find_spec(name) is None]:
            raise CommandError(f'--speed needs {missing[0]}: pip install "wavelet-train[pretrained]"')
    if device is None and (job or batch_size):
        raise CommandError(
            "--job and --batch-size are for the comparison on a device: add --device cuda or --device cpu"
        )
    target = json_file(json, force)
    with listening(PhaseLog().surround), redirect_stdout(sys.stderr if device else sys.stdout):  # keep a report clean
        diagnoses = list(diagnose())
    findings: dict[str, Any] = {"checks": list(map(asdict, diagnoses)), "conclusion": conclude(diagnoses)}
    if device is None:
        table = Table("Wavelet on this machine", ("", "what", "finding"))
        for check in findings["checks"]:
            table.row(_MARKS[check["status"]], check["name"], check["sentence"])
        show(table)
        _show_conclusion(**findings["conclusion"])
    else:
        findings["comparison"] = [asdict(outcome) for outcome in _compare(device, job, batch_size)]
    if speed and device == "cpu":
        findings["kernels"] = [asdict(timing) for timing in _kernel_times()]
    if speed:
        findings["host_time"] = [asdict(timing) for timing in _host_times()]
    if target:
        target.write({"command": "doctor", "machine": machine(), "versions": versions(), **findings})
    if not all(outcome["is_right"] for outcome in findings.get("comparison", ())):
        raise RunFailed("a gradient differs from the plain loop's", "Please report the table above.")


def _show_conclusion(gets: list[str], lacks: list[str], remedies: list[str]) -> None:
    paragraphs = [
        f"This machine gets: {', '.join(gets) or 'only the plain loop'}.",
        f"It lacks: {', '.join(lacks) or 'nothing'}.",
    ]
    steps = [*remedies, "To measure what Wavelet gains here, run wavelet doctor --speed."]
    fill = functools.partial(textwrap.fill, width=_WIDTH, subsequent_indent="  ", break_on_hyphens=False)
    print(*map(fill, paragraphs), "What to do:", *(fill(f"- {step}") for step in steps), sep="\n")


def _compare(device: str, name: str | None, batch_size: int | None) -> list[WayResult]:
    """Compare the engine with the plain loop, and print Markdown to paste into a report. Progress goes to stderr."""
    import torch

    from wavelet.tools.bench.device_check import check_device

    set_threads(None)
    batch_size = batch_size or (_SAMPLES_ON_GPU if name is None and device != "cpu" else None)
    job, found = load_job(name or DEMO, seed=0, batch_size=batch_size, device=device), versions()
    hardware = machine()["cpu"] if device == "cpu" else f"{torch.cuda.get_device_name()}, CUDA {torch.version.cuda}"
    print(f"Wavelet {found['wavelet']} with torch {found['torch']} on {hardware}, {torch.get_num_threads()} threads.")
    print(f"A forward and backward of {job.name}, {job.samples_per_batch} samples; medians of {_NUM_ROUNDS} rounds.")
    batches = first_batches(job, _NUM_BATCHES)
    outcomes = list(check_device(job, batches, _NUM_ROUNDS, lambda note: print(note, file=sys.stderr)))
    print("\n| Way | Precision | Gradient error | ms | Speed | MiB | Schedule |\n|---|---|--:|--:|--:|--:|---|")
    for outcome in outcomes:
        error = "–" if outcome.gradient_error is None else f"{outcome.gradient_error:.0e}"
        cells = (
            *(outcome.way, outcome.precision, error if outcome.is_right else f"{error} (wrong)"),
            *(f"{outcome.milliseconds.median:.1f}", "{:.2f} ({:.2f}–{:.2f})".format(*outcome.speed)),
            *(mebibytes(outcome.reserved_bytes or outcome.peak_bytes), outcome.schedule),
        )
        print(f"| {' | '.join(cells)} |")
    return outcomes


def _kernel_times() -> list[KernelTime]:
    """Time the kernels against torch's. Print a Markdown table, and the option that turns off each slower kernel."""
    from wavelet.tools.bench.kernel_times import time_kernels

    print("Timing the kernels.", file=sys.stderr)
    times = time_kernels(_NUM_KERNEL_ROUNDS)
    if not times:
        print("\nNo compiled kernel runs here. To see why, run wavelet doctor.")
        return times
    print("\n| Kernel | Torch, ms | Wavelet, ms | Speed (range) |\n|---|--:|--:|--:|")
    for timing in times:
        speed = "{:.2f} ({:.2f}–{:.2f})".format(*timing.speed)
        print(
            f"| {timing.kernel} | {timing.torchs_milliseconds.median:.1f} | "
            f"{timing.milliseconds.median:.1f} | {speed} |"
        )
    losers = [timing for timing in times if timing.loses]
    for timing in losers:
        print(f"\nThe {timing.kernel} is slower than torch's here. If your model has many, try {timing.option}=False.")
    if not losers:
        print("\nNo kernel is clearly slower than torch's here.")
    return times


def _host_times() -> list[HostTime]:
    """Measure the host's overhead per step on tiny models, with and without skipping, and print a Markdown table."""
    from wavelet.tools.bench.host_time import MODELS, measure_host_time

    print("Measuring the host's time.", file=sys.stderr)
    times = [measure_host_time(name, _NUM_ROUNDS) for name in MODELS]
    print(
        "\nThese models have tiny widths, so their steps take only the time that more cores and a GPU do not shorten."
    )
    print("A real model of such a depth gains from skipping if that saves it more than the difference.")
    print("\n| Model | Plain loop, ms | Skipping, ms | Times as long (range) |\n|---|--:|--:|--:|")
    for timing in times:
        ratio = "{:.2f} ({:.2f}–{:.2f})".format(*timing.ratio)
        print(f"| {timing.model} | {timing.plain.median:.0f} | {timing.skipping.median:.0f} | {ratio} |")
    return times
