"""`wavelet bench --paper`: repeats the paper's experiments, and prints a table for each."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import geometric_mean, median
from typing import Any

import torch

from wavelet._utils.text.tables import mebibytes, significant
from wavelet.tools.bench.paper import data_parallel
from wavelet.tools.bench.paper.models import MODELS
from wavelet.tools.bench.paper.task import DATA_PARALLEL, MODEL_PARALLEL, PaperTask, run_task
from wavelet.tools.bench.provenance import bench_header
from wavelet.tools.bench.scripts import print_markdown, spread
from wavelet.tools.bench.turns import speedups
from wavelet.tools.cli.options import CommandError, Experiment, choose_device
from wavelet.tools.report.machine import threads_of_rank
from wavelet.tools.report.outputfile import JsonFile
from wavelet.tools.report.progress import measuring, tell

_ROUNDS = 6
_EXPERIMENTS = {Experiment.data: DATA_PARALLEL, Experiment.model: MODEL_PARALLEL}


def bench_paper(
    names: Sequence[str],
    only: Experiment | None,
    device: str | None,
    ranks: int | None,
    batch_size: int | None,
    rounds: int | None,
    target: JsonFile | None,
) -> None:
    """Run both experiments, or ``only`` one, on these models, or on all. Each rewrites the JSON file.

    Raises:
        CommandError: a model or the device is unknown, or no model could be built.
    """
    for name in names:
        if name not in MODELS:
            raise CommandError(f"{name!r} is none of the paper's models: give some of {', '.join(MODELS)}, or none")
    tasks = list(_tasks(dict.fromkeys(names or MODELS), device or "cpu", ranks, batch_size, rounds or _ROUNDS))
    tasks = [task for task in tasks if only is None or task.experiment == _EXPERIMENTS[only]]
    if not tasks:
        raise CommandError("model parallelism needs vgg-19-bn or bert, and a CPU or two GPUs")
    header = bench_header()
    finished: list[dict[str, Any]] = []
    for task in tasks:
        title = f"{MODELS[task.model].title}, {task.experiment}"
        with measuring(title):
            result = run_task(task)
        if "missing" in result:
            tell(f"{title} is left out: {result['missing']}. Install it with: pip install 'wavelet-train[paper]'")
            continue
        finished.append(result)
        if target:
            target.write({**header, "paper": finished, "means": means_of(finished)})
        _show(title, result)
    if not finished:
        raise CommandError("no model could be built: pip install 'wavelet-train[paper]'")
    print(f"\nMeasured on {finished[0]['gpu'] or header['machine']['cpu']}.")
    for system, mean in means_of(finished).items():
        print(f"Geometric mean of {system}: {mean:.2f} × {data_parallel.BASELINES[system]}")


def means_of(results: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """Return the speed of each data-parallel system over its baseline, as a geometric mean over the models."""
    tables = [result["rows"] for result in results if result["experiment"] == DATA_PARALLEL]
    return {
        system: geometric_mean(median(_speeds(rows, system, baseline)) for rows in tables)
        for system, baseline in data_parallel.BASELINES.items()
        if tables and system != baseline
    }


def _tasks(
    names: Mapping[str, None], device: str, ranks: int | None, batch_size: int | None, rounds: int
) -> Iterator[PaperTask]:
    """All cores of a CPU stand for one GPU, unless there are to be several ranks."""
    if device not in ("cpu", "cuda"):
        raise CommandError(f"--paper takes --device cpu or cuda, not {device}: CUDA_VISIBLE_DEVICES chooses the GPUs")
    choose_device(device)
    num_gpus = torch.cuda.device_count() if device == "cuda" else 0
    if device == "cuda" and (ranks or 1) > num_gpus:
        raise CommandError(f"--ranks {ranks} needs as many GPUs, and torch sees {num_gpus}")
    ranks = ranks or num_gpus or 1
    experiments = {DATA_PARALLEL: ranks, MODEL_PARALLEL: max(2, ranks)}
    if num_gpus == 1:
        tell("Model parallelism is left out, because it needs two GPUs.")
        del experiments[MODEL_PARALLEL]
    for experiment, num_ranks in experiments.items():
        threads = threads_of_rank(num_ranks)
        for name in names:
            model = MODELS[name]
            if experiment == DATA_PARALLEL or model.is_partitioned:
                samples, width = model.on_gpu if num_gpus else model.on_cpu
                yield PaperTask(experiment, name, batch_size or samples, width, device, num_ranks, threads, rounds)


def _speeds(rows: Mapping[str, Any], system: str, baseline: str) -> list[float]:
    return speedups(rows[system]["seconds_per_sample"], over=rows[baseline]["seconds_per_sample"])


def _show(title: str, result: Mapping[str, Any]) -> None:
    rows = result["rows"]
    is_data_parallel = result["experiment"] == DATA_PARALLEL
    baselines = data_parallel.BASELINES if is_data_parallel else dict.fromkeys(rows, next(iter(rows)))
    table = [
        [
            system,
            significant(1 / median(row["seconds_per_sample"])),
            spread(_speeds(rows, system, baselines[system])) if system != baselines[system] else "1",
            mebibytes(row["step_bytes"]),
        ]
        for system, row in rows.items()
    ]
    unit = "tokens" if MODELS[result["model"]].is_text else "pixels a side"
    setting = f"ranks: {result['ranks']}, threads of each: {result['threads']}"
    heading = f"{title}, batches of {result['samples']} with {result['width']} {unit} ({setting})"
    print_markdown(heading, ("System", "Samples/s", "Speed (range)", "Step MiB"), table)
    for system, row in rows.items():
        if row["schedule"]:
            print(f"{system}: {row['schedule']}", flush=True)
