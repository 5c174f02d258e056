"""Two CUDA streams: their order on the stand-in, and their gradient on the emulated GPU."""

import warnings
from functools import lru_cache

import pytest
import torch
from torch import nn

import wavelet
from tests.devices.cuda_stand_in import install
from tests.emulated_cuda.worker import on_cuda
from tests.support import on_gpu
from tests.support.texts import assert_close, gradients
from wavelet.devices.cuda import TwoStreams
from wavelet.tools.bench.paper import measuring

from .cases import assert_same_buffers, classify, cnn, update_of

UPDATES = [update_of(number) for number in range(3)]


@pytest.fixture
def machine(monkeypatch):
    return install(monkeypatch)


def train(machine, **options):
    """Return the last schedule, once the training has been compared with the plain loop."""
    reference, model = cnn(), cnn()
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for batches in UPDATES:
        for batch in batches:
            (classify(reference, batch) / len(batches)).backward()
        optimizer.step()
        optimizer.zero_grad()
    with machine.on(machine.default):
        model._apply(torch.clone)  # so that the stand-in knows the memory of its tensors
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with wavelet.Wavelet(model, optimizer, classify, accumulate=4, **options) as engine:
            for batches in UPDATES:
                engine.step_many(batches)
    assert_close(list(model.parameters()), list(reference.parameters()))
    assert_same_buffers(model, reference)
    return engine.schedule


@pytest.mark.parametrize("backend", ["native", "cudaMallocAsync"])
def test_everything_is_ordered(machine, backend):
    machine.backend = backend
    assert train(machine, streams="separate").batches == 4
    assert machine.num_launches[machine.streams[1]] > 100
    assert machine.faults == []


@pytest.mark.parametrize("backend", ["native", "cudaMallocAsync"])
def test_a_forward_waits_for_the_backward_before_it_only_to_share_memory(machine, monkeypatch, backend):
    machine.backend = backend
    backward, unawaited = TwoStreams.backward, []

    def noting(self, index, leaves):
        """Note how many launches of the first backward the second forward has not waited for."""
        if index == 1:
            first, second = machine.streams
            unawaited.append(first.clock[first] - second.clock[first])
        return backward(self, index, leaves)

    monkeypatch.setattr(TwoStreams, "backward", noting)
    train(machine, streams="separate")
    num_parameters = len(list(cnn().parameters()))
    assert (unawaited[-1] > num_parameters) == (backend == "native")


def test_no_forward_takes_the_memory_of_a_cached_table_that_a_backward_reads(machine):
    """The table is made on one stream, saved by the next batch on the other, and evicted by the batch after that."""

    @lru_cache(maxsize=1)
    def rotation(length):
        return torch.arange(length, dtype=torch.float32)[:, None].cos()

    def loss(model, batch):
        return model[1](model[0](batch) * rotation(batch.size(1))).square().mean()

    with machine.on(machine.default):
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        with wavelet.Wavelet(model, None, loss, streams="separate") as engine:
            for _ in range(2):
                engine.backward_many([torch.randn(4, length, 8) for length in (6, 6, 7, 7)])
    assert engine.schedule.batches == 4
    assert machine.faults == []


def test_the_bench_reports_what_each_stream_reserves(machine, monkeypatch):
    for name in ("synchronize", "reset_peak_memory_stats", "memory_allocated", "empty_cache"):
        monkeypatch.setattr(torch.cuda, name, getattr(machine.cuda, name))
    monkeypatch.setattr(torch.cuda, "max_memory_reserved", lambda _: machine.reserved)

    def step_bytes(streams):
        model, batches = nn.Sequential(*(nn.Linear(16, 16) for _ in range(12))), [torch.randn(1024, 16)] * 4
        options = {"microbatches": 1, "streams": streams}
        with wavelet.Wavelet(model, None, lambda model, batch: model(batch).mean(), **options) as engine:
            system = measuring.PaperSystem(lambda: engine.backward_many(batches), 1, model, engine)
            return measuring.measure({streams: system}, torch.device("cuda"), 1)[streams]["step_bytes"]

    with machine.on(machine.default):
        assert 1.7 * step_bytes("shared") < step_bytes("separate")


def test_without_the_option_a_gpu_has_one_stream(machine):
    assert "a GPU needs streams='separate'" in train(machine).reason
    assert len(machine.streams) == 1


@on_cuda
def test_two_streams_with_skipping_under_autocast():
    model, reference = on_gpu.pair("bert")
    options = {"streams": "separate", "skip": True, "autocast": torch.bfloat16}
    with wavelet.testing.as_large_model(), wavelet.Wavelet(model, None, on_gpu.loss, **options) as engine:
        for number in range(2):
            batches = [on_gpu.batch_of("bert", 3 * number + index) for index in range(3)]
            engine.backward_many(batches)
            for batch in batches:
                on_gpu.plain_backward(reference, batch, torch.bfloat16)
            assert_close(gradients(model), gradients(reference), 4e-2)
        assert engine.schedule.batches == 3
        assert engine.schedule.computed < 1
        with pytest.warns(wavelet.ScheduleWarning, match="A single batch uses the current stream"):
            engine.backward(batches[0])


def test_only_the_users_own_needless_record_stream_warns(machine, monkeypatch):
    def record_stream(tensor, stream):
        warnings.warn("Called record_stream on tensor whose original creation stream matches", stacklevel=2)

    machine.backend = "cudaMallocAsync"
    monkeypatch.setattr(torch.Tensor, "record_stream", record_stream)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        TwoStreams(torch.device("cuda")).keep_for_backward([torch.ones(1)])
        torch.ones(1).record_stream(machine.default)
    assert [warning.filename for warning in caught] == [__file__]
