"""Runs a job under torchrun, which restarts it after a failure, and compares final weights bit for bit."""

import os
import subprocess
import sys
from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from wavelet.checkpoints.outline import unpacked

MORTAL = str(Path(__file__).resolve().parents[2] / "benchmarks" / "helpers" / "failing_job.py")
STEPS, EVERY = 60, 7


def final_weights(
    folder: Path, name: str, fail: str, ranks: int = 2, exchange: str = "AllReduce()"
) -> dict[str, torch.Tensor]:
    """All tensors of the last checkpoint of a run during which what ``fail`` says happens.

    Raises:
        RuntimeError: the run did not end well.
    """
    saved = folder / name
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    command += ["--max-restarts", "1", "-m", "wavelet", *training(saved), "--exchange", exchange]
    environment = {**os.environ, "FAIL": fail, "GLOO_SOCKET_IFNAME": "lo"}
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=300)
    if run.returncode:
        raise RuntimeError(f"{name} ended with {run.returncode}:\n{run.stderr[-3000:]}")
    return weights_in(saved)


def training(saved: Path) -> list[str]:
    """The arguments of `wavelet` for a run that is saved there."""
    command = ["train", MORTAL, "--steps", str(STEPS), "--update", "predicted"]
    return [*command, "--save", str(saved), "--every", str(EVERY), "--resume", "auto"]


def weights_in(saved: Path) -> dict[str, torch.Tensor]:
    """All tensors of the last checkpoint of such a run."""
    single = saved.with_suffix(".pt")
    dcp_to_torch_save(saved / f"step-{STEPS:08d}", single)
    return dict(_tensors(torch.load(single, weights_only=False)))


def _tensors(value: object, name: str = "") -> list[tuple[str, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        return [(name, value)]
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, (list, tuple)) else ()
    return [pair for key, item in items for pair in _tensors(item, f"{name}/{key}")]


def same(left: dict[str, torch.Tensor], right: dict[str, torch.Tensor]) -> bool:
    """Whether both have the same names with the same values."""
    return bool(left) and left.keys() == right.keys() and all(_equal(name, left[name], right[name]) for name in left)


def _equal(name: str, left: torch.Tensor, right: torch.Tensor) -> bool:
    if name.endswith("outline"):  # of the values beside the tensors, which pickle may write in several ways
        return bool(unpacked(left) == unpacked(right))
    return torch.equal(left, right)
