"""Trains a linear classifier on four ranks of one machine, with DDP or with a strategy."""

import gc
import json
import os
import re
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import Tensor, nn

import wavelet
from papers.related.texts import Vectors
from wavelet.exchange import Strategy
from wavelet.tools.bench import scripts
from wavelet.tools.bench.ddp import wrap_in_ddp

NUM_RANKS = 4
"""This is the smallest number for which a ring differs from the mean of all ranks."""
BATCH_SIZE, LEARNING_RATE, MOMENTUM = 16, 0.03, 0.9
"""Of the rates 0.003, 0.01, 0.03 and 0.1, this one is best for synchronous SGD over one epoch."""
PRELOADED = (
    "torch._dynamo",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "wavelet.jobs",
    "wavelet.engine",
)
"""The ranks are forked after these imports, on which each would otherwise spend seconds."""


def call_on_ranks(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function on all ranks of a new process group, and return the value of rank 0."""
    mp.set_forkserver_preload(list(PRELOADED))
    with tempfile.TemporaryDirectory() as folder:
        mp.start_processes(_serve, (Path(folder), function, arguments), NUM_RANKS, start_method="forkserver")
        return json.loads(Path(folder, "value.json").read_text(encoding="utf-8"))


def _serve(rank: int, folder: Path, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=NUM_RANKS)
    value = function(*arguments)
    if rank == 0:
        (folder / "value.json").write_text(json.dumps(value), encoding="utf-8")
    gc.collect()  # DDP must be gone before its process group.
    dist.barrier()
    dist.destroy_process_group()


def written_bytes() -> int:
    """Return the bytes that this process has written so far, which Linux counts for gloo's sockets too."""
    return int(re.findall(r"wchar: (\d+)", Path("/proc/self/io").read_text(encoding="utf-8"))[0])


def epoch_batches(data: Vectors, seed: int, batch_size: int = BATCH_SIZE) -> list[Vectors]:
    """Return the shuffled batches of one epoch, as many as the ranks can share equally."""
    order = torch.randperm(len(data.labels), generator=torch.Generator().manual_seed(seed))
    num_samples = len(order) - len(order) % (NUM_RANKS * batch_size)
    return [data.select(rows) for rows in order[:num_samples].split(batch_size)]


def own_share(batches: list[Vectors]) -> list[Vectors]:
    return batches[dist.get_rank() :: NUM_RANKS]


def classifier(data: Vectors) -> nn.Linear:
    """Return a linear layer of zeros, from which the convex loss needs no random start."""
    model = nn.Linear(data.features.shape[1], int(data.labels.max()) + 1)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


def cross_entropy(model: nn.Module, batch: Vectors) -> Tensor:
    return nn.functional.cross_entropy(model(batch.features), batch.labels)


def train(
    strategy: Strategy | None,
    batches: Iterable[Vectors],
    test: Vectors,
    *,
    loss: Callable[[nn.Module, Vectors], Tensor] = cross_entropy,
    learning_rate: float = LEARNING_RATE,
    momentum: float = MOMENTUM,
) -> dict[str, Any]:
    """Train on this rank's batches, with DDP if there is no strategy, and evaluate the model that all ranks end with.

    The seconds and the bytes include the final flush, but not the first broadcast of the weights.
    """
    model, num_updates = classifier(test), 0
    optimizer = torch.optim.SGD(model.parameters(), learning_rate, momentum=momentum)
    with ExitStack() as stack:
        if strategy is None:
            step, flush = _ddp_step(model, optimizer, loss), lambda: None
        else:
            engine = stack.enter_context(wavelet.Wavelet(model, optimizer, loss, exchange=strategy, waves=1))
            step, flush = engine.step, engine.flush
        dist.barrier()
        written, started = written_bytes(), time.perf_counter()
        for batch in batches:
            step(batch)
            num_updates += 1
        flush()
        dist.barrier()
        seconds, sent = time.perf_counter() - started, written_bytes() - written
    with torch.no_grad():
        return {
            "seconds": seconds,
            "updates": scripts.gather(num_updates),
            "sent_bytes": scripts.gather(sent),
            "loss": cross_entropy(model, test).item(),
            "accuracy": (model(test.features).argmax(1) == test.labels).float().mean().item(),
        }


def _ddp_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, loss: Callable[[nn.Module, Vectors], Tensor]
) -> Callable[[Vectors], None]:
    wrapped = wrap_in_ddp(model, "defaults")

    def step(batch: Vectors) -> None:
        loss(wrapped, batch).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def outcome_cells(runs: list[dict[str, Any]]) -> list[str]:
    """Format the MB that a rank has sent on average, the test loss and the accuracy."""
    megabytes = torch.tensor([run["sent_bytes"] for run in runs]).double().mean().item() / 1e6
    losses, accuracies = [run["loss"] for run in runs], [run["accuracy"] for run in runs]
    return [f"{megabytes:.1f}", scripts.spread(losses, ".3f"), scripts.spread(accuracies, ".1%")]
