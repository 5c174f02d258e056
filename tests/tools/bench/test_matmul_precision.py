"""A tuned loop gets the matmul precision "medium" only where that is faster and does not round."""

import pytest
import torch

from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, imitate, lowered_precision
from wavelet.jobs import Job
from wavelet.tools.bench import matmul_precision


@pytest.mark.parametrize(
    ("units", "autocast", "seconds", "wanted"),
    [
        (WITH_BF16_VECTORS, None, 1, True),
        (WITH_BF16_VECTORS, None, 3, False),
        (WITH_BF16_VECTORS, torch.bfloat16, 1, False),
        (WITH_AMX, None, 1, False),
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
    assert matmul_precision.is_medium_faster(job, batches) == wanted
    assert torch.get_float32_matmul_precision() == "highest"
    assert model.weight.grad is None


def test_fresh_memory_for_a_longer_batch_counts_against_neither_precision(monkeypatch):
    costs, lengths = [], [0]

    def loss(model, batch):
        for_products = 1 if torch.get_float32_matmul_precision() == "medium" else 2
        costs.append(for_products + (10 if len(batch) > max(lengths) else 0))
        lengths.append(len(batch))
        return model(batch).sum()

    def seconds_of(compute):
        compute()
        return costs[-1]

    imitate(monkeypatch, **WITH_BF16_VECTORS)
    monkeypatch.setattr(matmul_precision, "seconds_of", seconds_of)
    model, batches = torch.nn.Linear(2, 2), [torch.ones(length, 2) for length in (1, 2, 3, 4)]
    job = Job(model, torch.optim.SGD(model.parameters()), loss, batches, samples_per_batch=1)
    assert matmul_precision.is_medium_faster(job, batches)


def test_the_trial_leaves_no_trace(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Dropout())
    batches = [{"x": torch.randn(4, 2)} for _ in range(3)]
    job = Job(
        model,
        torch.optim.SGD(model.parameters()),
        lambda model, batch: model(batch.pop("x")).sum(),
        [],
        samples_per_batch=4,
    )
    random_state = torch.get_rng_state()
    matmul_precision.is_medium_faster(job, batches)
    assert all(batches)
    assert model[1].num_batches_tracked == 0
    assert torch.equal(torch.get_rng_state(), random_state)


def test_a_job_keeps_a_precision_of_its_own(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)
    model = torch.nn.Linear(2, 2)
    job = Job(
        model, torch.optim.SGD(model.parameters()), lambda model, batch: model(batch).sum(), [], samples_per_batch=1
    )
    with lowered_precision("matmul"):
        assert not matmul_precision.is_medium_faster(job, [torch.ones(1, 2)] * 3)
        assert torch.backends.mkldnn.matmul.fp32_precision == "bf16"
