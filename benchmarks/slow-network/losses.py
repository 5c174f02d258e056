"""The loss of ranks that train apart, over that of DDP's rule after as many samples: char-gpt, on two ranks.

torchrun --nproc-per-node 2 benchmarks/slow-network/losses.py 'DiLoCo(10, outer_lr=0.5, outer_momentum=0.7)'
"""

from __future__ import annotations

import argparse
import itertools
import warnings
from statistics import mean, stdev

import torch
import torch.distributed as dist

import wavelet
from wavelet.jobs.characters import char_gpt
from wavelet.text.tables import Table, as_text


def loss_after(steps: int, seed: int, exchange: str) -> float:
    """Of validation data, when each rank has trained so many batches."""
    job = char_gpt(seed=seed)
    torch.manual_seed(1000 * seed + dist.get_rank())
    with wavelet.Wavelet(job.model, job.optimizer, job.loss, waves=1, exchange=exchange) as engine:
        for batch in itertools.islice(itertools.chain.from_iterable(itertools.repeat(job.loader)), steps):
            engine.step(batch)
    return job.evaluate().loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("exchanges", nargs="+", help="as wavelet train --exchange takes them")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--seeds", type=int, default=5)
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    found = {
        exchange: [loss_after(given.steps, seed, exchange) for seed in range(given.seeds)]
        for exchange in ("AllReduce()", *given.exchanges)
    }
    columns = ("exchange", "loss", "over DDP's, %", "±")
    table = Table(f"After {given.steps} batches of each rank, {given.seeds} seeds", columns, numbers=columns[1:])
    for exchange, losses in found.items():
        over = [100 * (own / ddps - 1) for own, ddps in zip(losses, found["AllReduce()"], strict=True)]
        error = stdev(over) / len(over) ** 0.5 if len(over) > 1 else 0.0
        table.row(exchange, f"{mean(losses):.3f}", f"{mean(over):+.2f}", f"{error:.2f}")
    if dist.get_rank() == 0:
        print(as_text(table))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
