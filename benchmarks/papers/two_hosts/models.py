"""The models of the experiment, with their optimizers and each rank's batches."""

from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from wavelet.jobs import FineTuning, load
from wavelet.tools.bench.paper.models import MODELS, PaperModel, Size, loss_of
from wavelet.tools.bench.two_ranks.systems import RankTraining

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
PUBLISHED = (*MODELS, "minilm")


def training_of(name: str, folder: str | None, num_batches: int) -> RankTraining:
    """Return a model's training on this rank. Only MiniLM reads ``folder``."""
    if name == "minilm":
        job = load(name, batch_size=NUM_TEXTS, fine_tuning=FineTuning(folder))
        return RankTraining.of_job(job, f"MiniLM, {NUM_TEXTS} texts", num_batches)
    model = RANDOM[name]
    size = model.on_cpu
    samples = f"texts of {size.width} tokens" if model.is_text else f"images of {size.width} pixels"
    batches = [model.batch(size, dist.get_rank() * num_batches + number, CPU) for number in range(num_batches)]
    sgd = partial(torch.optim.SGD, lr=1e-4, momentum=0.9)  # so low that random data lets nothing diverge
    return RankTraining(f"{model.title}, {size.samples} {samples}", partial(model.build, CPU), sgd, loss_of, batches)
