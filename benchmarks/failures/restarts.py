"""Kills a random rank at a random batch, lets torchrun start again, and compares the final weights bit for bit.

python benchmarks/failures/restarts.py --kills 20
python benchmarks/failures/restarts.py --kills 5 --ranks 4 --exchange 'DiLoCo(7)'
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from wavelet.checkpoints.outline import unpacked
from wavelet.report.progress import Bar

HERE = Path(__file__).resolve().parent
STEPS, EVERY = 60, 7


def main() -> int:
    """Give 0 if every run ended with the weights of an undisturbed one."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20, help="runs with one kill each (20)")
    parser.add_argument("--ranks", type=int, default=2, help="(2)")
    parser.add_argument("--exchange", default="AllReduce()", help="as wavelet train takes it")
    given = parser.parse_args()
    kills, how = given.kills, (given.ranks, given.exchange)
    equal = 0
    with tempfile.TemporaryDirectory() as name, Bar("kills", kills) as bar:
        folder = Path(name)
        expected = final_weights(folder, "undisturbed", "", *how)
        for seed in range(kills):
            chance = random.Random(seed)
            rank, batch = chance.randrange(given.ranks), chance.randrange(STEPS)
            found = final_weights(folder, f"run{seed}", f"kill {rank} {batch} {folder}/killed{seed}", *how)
            was_killed = (folder / f"killed{seed}").exists()
            equal += was_killed and same(found, expected)
            bar.update(seed + 1, f"rank {rank} at batch {batch}")
    print(f"{equal} of {kills} random kills ended with the same weights, bit for bit.")
    return 0 if equal == kills else 1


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
    command = ["train", str(HERE / "mortal.py"), "--steps", str(STEPS), "--update", "predicted"]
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


if __name__ == "__main__":
    sys.exit(main())
