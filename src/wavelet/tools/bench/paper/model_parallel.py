"""The paper's second experiment: all ranks on the same partition, against vanilla model parallelism and a pipeline.

In the paper, each rank has a batch of its own, and all load one partition after another. With the activations
left where they are, that is how FSDP2 runs, so Wavelet runs over FSDP2 and is compared with FSDP2 alone too.
"""

from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

from wavelet.engine import Wavelet
from wavelet.tools.bench.paper.measuring import WITHOUT_SKIPPING_OR_KERNELS, PaperSystem, measure, warm_up
from wavelet.tools.bench.paper.models import Batch, PaperModel, Size, loss_of, sgd

VANILLA, PIPELINE, FSDP, OURS = "vanilla model parallelism", "GPipe pipeline", "FSDP2", "Wavelet over FSDP2"
_MICROBATCHES_PER_RANK = 2
"""The pipeline's microbatches per rank. With more, its stages would idle less, but each microbatch would be tiny."""


def compare(paper_model: PaperModel, size: Size, device: torch.device, rounds: int) -> dict[str, dict[str, Any]]:
    """Return each system's times, step memory and schedule. All systems train all ranks' batches in one update.

    Args:
        paper_model: One of the paper's models. It builds a sequence of *units*, between which it can be partitioned.
        size: The number of samples in a rank's batch, and the side of an image or the length of a text.
    """
    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    batches = [paper_model.batch(size, seed, device) for seed in range(num_ranks)]
    together = torch.cat([inputs for inputs, _ in batches]), torch.cat([targets for _, targets in batches])
    samples = num_ranks * size.samples
    num_microbatches = num_ranks * (1 if size.samples % _MICROBATCHES_PER_RANK else _MICROBATCHES_PER_RANK)
    systems = {
        VANILLA: _pipeline(paper_model.build(device), together, 1, device),
        PIPELINE: _pipeline(paper_model.build(device), together, num_microbatches, device),
    }
    model = _sharded(paper_model.build(device), device)
    systems[FSDP] = PaperSystem(partial(_train_sharded, model, sgd(model), batches[rank]), samples, model)
    model = _sharded(paper_model.build(device), device)
    with Wavelet(model, sgd(model), loss_of, **WITHOUT_SKIPPING_OR_KERNELS) as engine:
        systems[OURS] = PaperSystem(partial(engine.step, batches[rank]), samples, model, engine)
        for system in systems.values():
            warm_up(system, device)
        return measure(systems, device, rounds)


def cuts_for(works: Sequence[float], count: int) -> list[int]:
    """Cut the units into ``count`` partitions of about equal work. Return each one's start, and the last one's end."""
    totals = [0.0, *accumulate(works)]
    cuts = [0]
    for partition in range(1, count):
        possible = range(cuts[-1] + 1, len(works) - (count - partition) + 1)
        wanted = totals[-1] * partition / count
        cuts.append(min((abs(totals[cut] - wanted), cut) for cut in possible)[1])
    return [*cuts, len(works)]


@torch.no_grad()
def works_of(model: nn.Sequential, inputs: Tensor) -> list[float]:
    """Return the FLOPs of each unit's forward."""
    works: list[float] = []
    for unit in model:
        with FlopCounterMode(display=False) as counter:
            inputs = unit(inputs)
        works.append(counter.get_total_flops())
    return works


def _pipeline(model: nn.Sequential, batch: Batch, num_microbatches: int, device: torch.device) -> PaperSystem:
    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    inputs, targets = batch
    cuts = cuts_for(works_of(model, inputs[:2]), num_ranks)
    partition = nn.Sequential(*list(model)[cuts[rank] : cuts[rank + 1]])
    stage = PipelineStage(partition, rank, num_ranks, device)
    schedule = ScheduleGPipe(stage, num_microbatches, loss_fn=F.cross_entropy)
    optimizer = sgd(partition)

    def train() -> None:
        schedule.step(*([inputs] if stage.is_first else []), target=targets if stage.is_last else None)
        optimizer.step()
        optimizer.zero_grad()

    return PaperSystem(train, len(inputs), partition)


def _sharded(model: nn.Sequential, device: torch.device) -> nn.Module:
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for unit in (*model, model):
        fully_shard(unit, mesh=mesh)
    return model


def _train_sharded(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> None:
    loss_of(model, batch).backward()
    optimizer.step()
    optimizer.zero_grad()
