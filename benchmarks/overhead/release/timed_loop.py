"""The loop that each source runs. It may import only what the earlier commit has too, and so not the helpers."""

import itertools
import time

import torch

import wavelet
from wavelet.jobs import FineTuning, load
from wavelet.tools.bench.launch import pause


def train(name: str, data: str) -> None:
    """Run a step in each turn."""
    job = load(name, fine_tuning=FineTuning(data))
    wavelet.patch()
    job.model.train()
    pause("ready")
    for batch in itertools.chain.from_iterable(itertools.repeat(job.loader)):
        began = time.perf_counter()
        loss = job.loss(job.model, batch)
        (loss if isinstance(loss, torch.Tensor) else loss["loss"]).backward()
        if job.clip_grad_norm:
            torch.nn.utils.clip_grad_norm_(job.model.parameters(), job.clip_grad_norm)
        job.optimizer.step()
        job.optimizer.zero_grad()
        pause("step", seconds=time.perf_counter() - began)
