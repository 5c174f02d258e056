"""A tuned loop gets the matmul precision "medium" only where that is faster and does not round."""

import pytest
import torch

from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, imitate
from wavelet.jobs import Job
from wavelet.tools.bench import matmul_precision


@pytest.mark.parametrize(
    ("units", "autocast", "seconds", "wanted"),
    [
        (WITH_BF16_VECTORS, None, 1, "medium"),
        (WITH_BF16_VECTORS, None, 3, "highest"),
        (WITH_BF16_VECTORS, torch.bfloat16, 1, "highest"),
        (WITH_AMX, None, 1, "highest"),
    ],
)
def test_the_choice(units, autocast, seconds, wanted, monkeypatch):
    settings = []

    def loss(model, batch):
        settings.append(torch.get_float32_matmul_precision())
        return model(batch).sum()

    def seconds_of(compute):
        compute()
        return seconds if settings[-1] == "medium" else 2

    imitate(monkeypatch, **units)
    monkeypatch.setattr(matmul_precision, "seconds_of", seconds_of)
    model, batches = torch.nn.Linear(2, 2), [torch.ones(1, 2)] * 3
    job = Job(model, torch.optim.SGD(model.parameters()), loss, batches, samples_per_batch=1, autocast=autocast)
    assert matmul_precision.fastest_precision(job, batches) == wanted
    assert torch.get_float32_matmul_precision() == "highest"
    assert model.weight.grad is None
