"""What is simulated is what happens: models whose layers sleep, on two hosts with slow links, and their simulation.

python benchmarks/hosts/simulated.py

Nothing here depends on how fast the machine is, but it must be quiet: layers sleep, and the link has its rate.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import wavelet
from wavelet.bench.hosts import Hosts
from wavelet.exchange import AllReduce, DreamDDP, LocalSGD
from wavelet.memory.profile import NO_CONTENTION
from wavelet.simulation import strategies
from wavelet.simulation.cluster import Cluster, Link
from wavelet.simulation.comparison import simulate_strategy
from wavelet.simulation.layers import Layers

FORWARD, BACKWARD = (0.01,) * 4, (0.06, 0.02, 0.04, 0.04)
"""Seconds of each layer, in forward order."""
NUM_BYTES = (2**19, 2**19, 2**19, 2**20)
PERIOD = 2
STRETCH, NUM_STRETCHES = 2 * PERIOD, 6
"""Iterations after which all begins alike, and how many such stretches there are. The first three are not counted:
DreamDDP's own plan comes with its third period."""

Step = Callable[[Tensor], object]
Make = Callable[[nn.Module, torch.optim.Optimizer, Any], Step]


def main() -> None:
    """Print the seconds of an iteration of each system, simulated and measured."""
    layers = Layers(FORWARD, BACKWARD, NUM_BYTES, contention=NO_CONTENTION)
    # Headers take 5 % of a link of 100 Mbit/s, and a message a fifth of a millisecond.
    cluster = Cluster(hosts=2, inter=Link(95e6 / 8, 2e-4))
    measured = _measured()
    print(f"{'seconds an iteration':22} simulated  measured")
    for each in (strategies.wait_free(0), strategies.waves(2, 0), strategies.local(PERIOD), strategies.dream(PERIOD)):
        simulated = simulate_strategy(each, layers, cluster, layers.alone).seconds
        print(f"{each.name:22} {simulated:9.3f} {measured[each.name]:9.3f}")


def _measured() -> dict[str, float]:
    with Hosts(2, rate="100mbit") as hosts, tempfile.TemporaryDirectory() as folder:
        ranks = [
            subprocess.Popen(
                host.command([sys.executable, __file__, f"{folder}/meet", str(rank)]),
                env={**os.environ, **host.environment()},
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank, host in enumerate(hosts)
        ]
        printed = [rank.communicate()[0] for rank in ranks]
    found: dict[str, float] = json.loads(printed[0])
    return found


class Nap(torch.autograd.Function):
    """Sleeps on the way up and down."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, up: float, down: float) -> Tensor:
        """The same."""
        context.save_for_backward(weight)
        context.down = down
        time.sleep(up)
        return x + 0

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:
        """The same, and none for the weight."""
        (weight,) = context.saved_tensors
        time.sleep(context.down)
        return gradient, torch.zeros_like(weight), None, None


class Sleeper(nn.Module):
    """A layer that needs time and no processor."""

    def __init__(self, up: float, down: float, num_bytes: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_bytes // 4096, 1024))
        self.up, self.down = up, down

    def forward(self, x: Tensor) -> Tensor:
        """The same."""
        slept: Tensor = Nap.apply(x, self.weight, self.up, self.down)  # type: ignore[no-untyped-call]
        return slept


def ddp(model: nn.Module, optimizer: torch.optim.Optimizer, loss: Any) -> Step:
    """DDP's step; each layer is a bucket."""
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.25)

    def step(batch: Tensor) -> None:
        optimizer.zero_grad()
        loss(wrapped, batch).backward()
        optimizer.step()

    return step


def waves(num_waves: int, exchange: Callable[..., Any], *arguments: int) -> Make:
    """The same of an engine."""

    def make(model: nn.Module, optimizer: torch.optim.Optimizer, loss: Any) -> Step:
        return wavelet.Wavelet(
            model, optimizer, loss, waves=num_waves, update="predicted", exchange=exchange(*arguments)
        ).step

    return make


SYSTEMS: dict[str, Make] = {
    "DDP": ddp,
    "Wavelet (K=2)": waves(2, AllReduce),
    f"local SGD (H={PERIOD})": waves(1, LocalSGD, PERIOD),
    f"DreamDDP (H={PERIOD})": waves(1, DreamDDP, PERIOD),
}


def measure(make: Make) -> float:
    """Seconds of an iteration, the median of some stretches; nothing is drained between them."""
    model = nn.Sequential(*map(Sleeper, FORWARD, BACKWARD, NUM_BYTES))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    step = make(model, optimizer, lambda model, batch: model(batch).sum())
    batch = torch.zeros(1, requires_grad=True)
    ends = []
    for _ in range(NUM_STRETCHES):
        for _ in range(STRETCH):
            step(batch)
        ends.append(time.perf_counter())
    return median(later - sooner for sooner, later in pairwise(ends[2:])) / STRETCH


def rank_main(meet: str, rank: str) -> None:
    """One of the two ranks."""
    dist.init_process_group("gloo", init_method=f"file://{meet}", rank=int(rank), world_size=2)
    print(json.dumps({name: measure(make) for name, make in SYSTEMS.items()}), flush=True)


if __name__ == "__main__":
    rank_main(*sys.argv[1:]) if len(sys.argv) > 1 else main()
