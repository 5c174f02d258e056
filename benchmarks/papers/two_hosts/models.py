"""The models of the experiment, with their optimizers and each rank's batches."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from wavelet.jobs import FineTuning, load
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench.paper.models import MODELS, PaperModel, Size, loss_of

CPU = torch.device("cpu")
NUM_TEXTS = 32
"""MiniLM's batch on each rank, as in the other benchmarks."""


def _tiny() -> list[nn.Module]:
    return [nn.Conv2d(3, 32, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(128, 1000)]


RANDOM = {
    **MODELS,
    "resnet-50": MODELS["resnet-50"]._replace(on_cpu=Size(8, 128)),
    "tiny": PaperModel("A tiny network", _tiny, Size(8, 16)),
}
"""The models with random weights. The tiny one only tries out the benchmark."""
PUBLISHED = ("minilm", *MODELS)


class Training(NamedTuple):
    """What every system trains. Each call of ``make_model`` returns a new model with the same weights."""

    title: str
    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[..., torch.optim.Optimizer]
    loss: Callable[[nn.Module, Any], Any]
    batches: list[Any]
    has_padding: bool = False

    def build(self, *, channels_last: bool = False) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return a new model and its fused optimizer."""
        model = self.make_model()
        if channels_last:
            model.to(memory_format=torch.channels_last)
        return model, self.make_optimizer(model.parameters(), fused=True)


def training_of(name: str, folder: str | None, num_batches: int) -> Training:
    """Return a model's training on this rank. Only MiniLM reads ``folder``."""
    if name == "minilm":
        job = load(name, batch_size=NUM_TEXTS, fine_tuning=FineTuning(folder))
        batches = list(itertools.islice(LoaderPosition(job.loader), num_batches))
        adamw = partial(torch.optim.AdamW, lr=job.optimizer.defaults["lr"])
        make_model = partial(copy.deepcopy, job.model)
        return Training(f"MiniLM, {NUM_TEXTS} texts", make_model, adamw, job.loss, batches, has_padding=True)
    model = RANDOM[name]
    size = model.on_cpu
    samples = f"texts of {size.width} tokens" if model.is_text else f"images of {size.width} pixels"
    batches = [model.batch(size, dist.get_rank() * num_batches + number, CPU) for number in range(num_batches)]
    sgd = partial(torch.optim.SGD, lr=1e-4, momentum=0.9)  # so low that random data lets nothing diverge
    return Training(f"{model.title}, {size.samples} {samples}", partial(model.build, CPU), sgd, loss_of, batches)
