"""`wavelet bench --paper`: repeats the paper's experiments, and prints a table for each."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from statistics import geometric_mean, median
from typing import Any

import torch

from wavelet._utils.text.tables import mebibytes, significant
from wavelet._utils.turns import RunFailed, speedups
from wavelet.tools.bench.paper import data_parallel
from wavelet.tools.bench.paper.models import MODELS
from wavelet.tools.bench.paper.sizing import gpu_need
from wavelet.tools.bench.paper.task import DATA_PARALLEL, MODEL_PARALLEL, PaperTask, run_task
from wavelet.tools.bench.provenance import bench_header
from wavelet.tools.bench.scripts import print_markdown, spread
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
    """Run both experiments, or ``only`` one, on the models in ``names``, or on all models if it is empty.

    The JSON file is rewritten after each experiment.

    ``rounds`` is the number of timed runs of each system, or None for the default. ``target`` is the JSON file for the
    results, or None to write no file.

    Raises:
        CommandError: A model or the device is unknown, or no model could be built.
        RunFailed: An experiment has failed. This is raised only after all the others have run.
    """
    for name in names:
        if name not in MODELS:
            raise CommandError(f"{name!r} is none of the paper's models: give some of {', '.join(MODELS)}, or none")
    tasks = list(_tasks(dict.fromkeys(names or MODELS), device or "cpu", ranks, batch_size, rounds or _ROUNDS))
    tasks = [task for task in tasks if only is None or task.experiment == _EXPERIMENTS[only]]
    if not tasks:
        raise CommandError("model parallelism needs vgg-19-bn or bert, and a CPU or two GPUs")
    if device == "cuda" and batch_size is None:
        tasks = list(map(_fitted_to_gpus, tasks))
    header = bench_header()
    finished: list[dict[str, Any]] = []
    failed: list[dict[str, Any]] = []

    def save() -> None:
        if target:
            target.write({**header, "paper": finished, "means": means_of(finished), "failed": failed})

    for task in tasks:
        title = _title_of(task)
        try:
            with measuring(title):
                result = run_task(task)
        except RunFailed as failure:
            failed.append({**asdict(task), "reason": failure.reason})
            save()
            _show_failure(task, failure)
            continue
        if "missing" in result:
            tell(f'{title} is left out: {result["missing"]}. Install it with: pip install "wavelet-train[paper]"')
            continue
        finished.append(result)
        save()
        _show(title, result)
    if finished:
        _show_means(finished, header["machine"]["cpu"])
    if failed:
        raise RunFailed("no result for " + ", ".join(f"{task['model']} ({task['experiment']})" for task in failed))
    if not finished:
        raise CommandError('no model could be built: pip install "wavelet-train[paper]"')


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
    """Yield a task per experiment and model. A CPU's cores together stand for one GPU, or are divided among ranks."""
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


def _fitted_to_gpus(task: PaperTask) -> PaperTask:
    """Return the task with a batch size that is estimated to fit the smallest of its GPUs."""
    try:
        need = gpu_need(MODELS[task.model], task.ranks, is_partitioned=task.experiment == MODEL_PARALLEL)
    except ImportError:  # the task's worker process reports the missing package
        return task
    gpu_bytes = min(torch.cuda.get_device_properties(rank).total_memory for rank in range(task.ranks))
    samples = need.fitted(task.samples, gpu_bytes)
    if samples < task.samples:
        tell(
            f"{_title_of(task)} gets batches of {samples}, because those of {task.samples} are computed to need "
            f"{need.bytes_for(task.samples) / 1e9:.1f} GB of a GPU's {gpu_bytes / 1e9:.1f}. --batch-size overrides it."
        )
    return replace(task, samples=samples)


def _title_of(task: PaperTask) -> str:
    return f"{MODELS[task.model].title}, {task.experiment}"


def _show_failure(task: PaperTask, failure: RunFailed) -> None:
    is_full = "OutOfMemoryError" in failure.reason or "out of memory" in failure.reason
    if not is_full:
        print(failure.details, file=sys.stderr)
    tell(f"{_title_of(task)} has failed: {failure.reason}", sys.stderr)
    if is_full and task.samples > 1:
        tell(f"Try {task.model} with --batch-size {task.samples // 2}.", sys.stderr)


def _show_means(results: Sequence[Mapping[str, Any]], cpu: str) -> None:
    gpu = results[0]["gpu"]
    print(f"\nMeasured on {gpu or cpu}.")
    for system, mean in means_of(results).items():
        if not (gpu and system in data_parallel.SAME_ON_GPU):
            print(f"Geometric mean of {system}: {mean:.2f} × {data_parallel.BASELINES[system]}")


def _speeds(rows: Mapping[str, Any], system: str, baseline: str) -> list[float]:
    return speedups(rows[system]["seconds_per_sample"], over=rows[baseline]["seconds_per_sample"])


def _show(title: str, result: Mapping[str, Any]) -> None:
    rows = {system: row for system, row in result["rows"].items() if "same_as" not in row}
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
        if retries := row["num_alloc_retries"]:
            tell(f"{system} was slowed by a full GPU (num_alloc_retries: {retries}): lower --batch-size.")
