"""Runs one experiment of the Wavelet paper (Wang et al., MLSys 2021) on one model, with a process for each rank."""

from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import torch

from wavelet.devices.allocator import allocator_in_use
from wavelet.tools.bench.paper.models import MODELS, Size
from wavelet.tools.bench.worker import run_on_ranks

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
        threads: The intra-op threads of each process.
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
    found = run_on_ranks(partial(_measure_on_own_device, task), task.ranks, task.threads, task.device, timeout=None)
    return {**asdict(task), **found}


def _measure_on_own_device(task: PaperTask) -> dict[str, Any]:
    return measure_task(task, torch.device(f"cuda:{torch.cuda.current_device()}" if task.device == "cuda" else "cpu"))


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
