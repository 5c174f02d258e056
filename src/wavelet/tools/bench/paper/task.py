"""Runs one experiment of the Wavelet paper (Wang et al., MLSys 2021) on one model, with a process for each rank."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from wavelet.devices.allocator import PoolUnavailable, allocator_in_use, install_pool
from wavelet.tools.bench.launch import Workers
from wavelet.tools.bench.paper.models import MODELS, Size
from wavelet.tools.bench.worker import launch_of, process_group, set_up_process

DATA_PARALLEL, MODEL_PARALLEL = "data parallelism", "model parallelism"


@dataclass(frozen=True)
class PaperTask:
    """One experiment on one model.

    Args:
        experiment: `DATA_PARALLEL` or `MODEL_PARALLEL`.
        model: The model's key in `MODELS`.
        samples: The number of samples in each rank's batch.
        width: The pixels of an image's side, or the tokens of a text.
        device: ``"cpu"``, or ``"cuda"`` to give each rank a GPU of its own.
        ranks: The number of processes.
        threads: The intra-op threads of each process.
        rounds: The number of timed rounds.
    """

    experiment: str
    model: str
    samples: int
    width: int
    device: str
    ranks: int
    threads: int
    rounds: int


def run_task(task: PaperTask) -> dict[str, Any]:
    """Run a task, and return a dict of the task's fields and rank 0's results.

    The results are ``rows`` (the measurements), ``allocator`` and ``gpu``. If a library is not installed, the only
    result is ``missing``, the text of the ImportError.

    Raises:
        RunFailed: A rank has failed.
    """
    with tempfile.TemporaryDirectory() as folder:
        runs = (partial(_run_rank, rank, f"{folder}/store") for rank in range(task.ranks))
        launches = [launch_of(run, task, dict(os.environ)) for run in runs]
        with Workers(launches, timeout=None) as workers:
            return {**asdict(task), **workers.receive()[0]["found"]}


def _run_rank(rank: int, rendezvous: str, task: PaperTask) -> dict[str, Any]:
    with suppress(PoolUnavailable):  # without the pool, the default allocator is used and no memory is counted
        install_pool()
    device, backend = (f"cuda:{rank}", "cpu:gloo,cuda:nccl") if task.device == "cuda" else ("cpu", "gloo")
    set_up_process(device, task.threads)
    with process_group(rendezvous, rank, task.ranks, backend):
        found = measure_task(task, torch.device(device))
        if task.ranks > 1:
            dist.barrier()
    return {"found": found}


def measure_task(task: PaperTask, device: torch.device) -> dict[str, Any]:
    """Run this rank's part of a task."""
    if task.experiment == DATA_PARALLEL:
        from wavelet.tools.bench.paper.data_parallel import compare
    else:  # imported only here, since this import fails on a torch that was built without distributed support
        from wavelet.tools.bench.paper.model_parallel import compare
    try:
        rows = compare(MODELS[task.model], Size(task.samples, task.width), device, task.rounds)
    except ImportError as error:
        return {"missing": str(error)}
    gpu_name = torch.cuda.get_device_name(device) if device.type == "cuda" else None
    return {"rows": rows, "allocator": allocator_in_use(), "gpu": gpu_name}
