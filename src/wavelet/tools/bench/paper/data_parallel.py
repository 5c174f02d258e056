"""The paper's first experiment: overlapped accumulation and the paper's rule against plain data parallelism."""

from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from wavelet.engine import Wavelet
from wavelet.tools.bench.ddp import wrap_in_ddp
from wavelet.tools.bench.paper.measuring import WITHOUT_SKIPPING_OR_KERNELS, PaperSystem, measure, warm_up
from wavelet.tools.bench.paper.models import Batch, PaperModel, Size, loss_of, sgd

BATCHES_PER_UPDATE = 4
ACCUMULATED = "plain, 4 batches per update"
CHOSEN = "Wavelet's choice, 4 batches per update"
EXACT = "overlapped accumulation, 4 batches per update"
DEFAULT = "the default with its kernels, 4 batches per update"
EXACT_WITH_KERNELS = "overlapped accumulation with those kernels"
PLAIN = "plain, an update per batch"
PAPERS_RULE = "the paper's rule, an update per batch"
_KERNELS = dict.fromkeys(("fast_dropout", "fast_attention", "fast_products", "fast_convolutions"), True)
_OPTIONS: dict[str, dict[str, Any]] = {
    EXACT: {**WITHOUT_SKIPPING_OR_KERNELS, "microbatches": 1},
    CHOSEN: WITHOUT_SKIPPING_OR_KERNELS,
    DEFAULT: {"fused": False},
    EXACT_WITH_KERNELS: {**_KERNELS, "fused": False, "microbatches": 1},
}
"""With ``microbatches=1`` the batches overlap even if that does not pay. All have the plain loop's optimizer."""
SAME_ON_GPU = dict.fromkeys((CHOSEN, DEFAULT, EXACT_WITH_KERNELS), EXACT)
"""A GPU runs none of the kernels, and overlaps whenever it has two streams. So there one engine stands for all four."""
BASELINES = {**dict.fromkeys((ACCUMULATED, *_OPTIONS), ACCUMULATED), PLAIN: PLAIN, PAPERS_RULE: PLAIN}
"""Each system is compared with the plain loop that makes as many updates."""


def compare(paper_model: PaperModel, size: Size, device: torch.device, rounds: int) -> dict[str, dict[str, Any]]:
    """Return each system's times, step memory and schedule. On several ranks the plain loops use DDP.

    Args:
        paper_model: One of the paper's models, which builds fresh copies of its network and random batches.
        size: The number of samples in a rank's batch, and the side of an image or the length of a text.
    """
    rank, num_ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    seeds = range(rank * BATCHES_PER_UPDATE, (rank + 1) * BATCHES_PER_UPDATE)
    batches = [paper_model.batch(size, seed, device) for seed in seeds]
    samples = num_ranks * len(batches) * size.samples
    repeated = SAME_ON_GPU if device.type == "cuda" else {}
    with ExitStack() as stack:

        def engine_for(**options: Any) -> tuple[nn.Sequential, Wavelet]:
            model = paper_model.build(device)
            engine = Wavelet(model, sgd(model), loss_of, streams="separate", **options)
            return model, stack.enter_context(engine)

        model = paper_model.build(device)
        plain = wrap_in_ddp(model, "defaults") if num_ranks > 1 else model
        train_plainly = partial(_train_plainly, plain, sgd(model), batches)
        systems = {ACCUMULATED: PaperSystem(partial(train_plainly, BATCHES_PER_UPDATE), samples, model)}
        for name, options in _OPTIONS.items():
            if name in repeated:
                continue
            model, engine = engine_for(accumulate=BATCHES_PER_UPDATE, **options)
            systems[name] = PaperSystem(partial(engine.step_many, batches), samples, model, engine)
        systems[PLAIN] = PaperSystem(partial(train_plainly, 1), samples, systems[ACCUMULATED].model)
        # This rule never pauses in a real run, so a longer turn halves what filling and draining its waves costs.
        model, engine = engine_for(update="neighbour", microbatches=1, **WITHOUT_SKIPPING_OR_KERNELS)
        systems[PAPERS_RULE] = PaperSystem(partial(_train_in_turn, engine, 2 * batches), 2 * samples, model, engine)
        for system in systems.values():
            warm_up(system, device)
        rows = measure(systems, device, rounds)
    rows |= {name: {**rows[measured], "same_as": measured} for name, measured in repeated.items()}
    return {name: rows[name] for name in BASELINES}


def _train_plainly(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Sequence[Batch], count: int) -> None:
    for number, batch in enumerate(batches, start=1):
        updates = number % count == 0
        with model.no_sync() if isinstance(model, DistributedDataParallel) and not updates else nullcontext():
            (loss_of(model, batch) / count).backward()
        if updates:
            optimizer.step()
            optimizer.zero_grad()


def _train_in_turn(engine: Wavelet, batches: Sequence[Batch]) -> None:
    for batch in batches:
        engine.step(batch)
    engine.drain()
