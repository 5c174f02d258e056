"""Checks, audits and repeated batches take back nothing that another thread or process has done.

A hook lets the other thread work during every forward and waits for it, so no test depends on timing.
"""

import copy
import importlib
import random
from concurrent.futures import ThreadPoolExecutor
from random import randint

import numpy
import pytest
import torch
from torch import nn

import wavelet
from tests.optimizations.kernels.convolutional import networks
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, classify, gradients, logits, path_of, texts
from wavelet._utils._torch import draws
from wavelet.devices.device import RandomState

DRAWS = {
    "random.random": lambda: 1 + random.random(),
    "an imported randint": lambda: randint(0, 10**9),
    "numpy": lambda: numpy.random.normal(0, 1),
    "torch.rand": lambda: float(torch.rand(1)),
    "uniform_": lambda: float(torch.empty(1).uniform_()),
}
OWNERS = {"random.random": "Python's", "numpy": "NumPy's", "torch.rand": "torch's"}


@pytest.fixture
def loader():
    """Calls a function on a thread that runs from the start."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        yield lambda function: pool.submit(function).result()


def seed_all():
    random.seed(0)
    numpy.random.seed(0)
    torch.manual_seed(0)


def during_forwards(model, loader, work):
    results = Log()
    model.register_forward_pre_hook(lambda *_: results.append(loader(work)))
    seed_all()
    return results


def assert_uninterrupted(drawn, draw):
    seed_all()
    assert list(drawn) == [draw() for _ in drawn]


@pytest.mark.parametrize("options", [{}, {"budget": "4MiB"}, {"update": "neighbour"}], ids=str)
@pytest.mark.parametrize("draw", DRAWS)
def test_a_loaders_thread_draws_each_number_once(loader, draw, options):
    model = Text(depth=1)
    drawn = during_forwards(model, loader, DRAWS[draw])
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.01), classify, **options) as engine:
        for seed in range(2):
            engine.step(texts(seed))
            assert path_of(engine.schedule) == "split skipping"
    assert_uninterrupted(drawn, DRAWS[draw])


def test_so_it_does_in_a_batch_that_is_repeated(loader):
    def loss(model, batch):
        return classify(model, batch) + (batch["weights"] * logits(model, batch).square().sum((1, 2))).mean()

    model, paths = Text(depth=1), []
    drawn = during_forwards(model, loader, DRAWS["numpy"])
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for weight in (0.0, 1.0):
            engine.backward({**texts(), "weights": torch.full((12,), weight)})
            paths.append(path_of(engine.schedule))
    assert paths == ["whole skipping", "whole"]
    assert_uninterrupted(drawn, DRAWS["numpy"])


def test_a_waves_backward_is_not_blamed_for_its_draws(loader):
    def loss(model, batch):
        value = classify(model, batch)
        value.register_hook(lambda _: drawn.append(loader(DRAWS["numpy"])))
        return value

    model, drawn = Text(depth=1), Log()
    seed_all()
    with wavelet.Wavelet(
        model, torch.optim.SGD(model.parameters()), loss, update="neighbour", microbatches=1
    ) as engine:
        engine.step(texts())
    assert drawn
    assert_uninterrupted(drawn, DRAWS["numpy"])


@pytest.mark.parametrize("draw", OWNERS)
def test_the_losss_draws_are_undone_beside_a_thread_with_generators_of_its_own(loader, draw):
    def loss(model, batch):
        return classify(model, batch) * DRAWS[draw]()

    def draw_privately():
        return random.Random(1).randint(0, 9), numpy.random.default_rng().random(), torch.rand(1, generator=own)

    model, own = Text(depth=1), torch.Generator()
    plain = copy.deepcopy(model)
    during_forwards(model, loader, draw_privately)
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(texts())
    seed_all()
    loss(plain, texts()).backward()
    assert_close(gradients(model), gradients(plain))
    assert path_of(engine.schedule) == "whole skipping"


def test_an_import_that_lists_a_function_is_no_draw(loader, tmp_path, monkeypatch):
    (tmp_path / "listing_module.py").write_text("import torch\nFUNCTIONS = [torch.rand]")
    monkeypatch.syspath_prepend(tmp_path)
    with draws.noticing_other_threads():
        loader(DRAWS["torch.rand"])
        importlib.import_module("listing_module")
        assert not draws.used_by_both()
        torch.distributions.Normal(0.0, 1.0).sample()
        assert draws.used_by_both() == {draws.GlobalGenerator.TORCH}


def test_the_random_state_is_never_read_during_a_draw(loader, monkeypatch):
    """Torch could deadlock."""
    has_lock, read_state = [], torch.get_rng_state
    monkeypatch.setattr(torch, "bernoulli", lambda _: has_lock.append(draws.between_draws()._is_owned()))
    monkeypatch.setattr(torch, "get_rng_state", lambda: torch.bernoulli(0) or read_state())
    with draws.noticing_other_threads():
        loader(lambda: torch.bernoulli(0))
        RandomState()
    assert has_lock == [True, True]


def job_of(kind):
    """A text model is checked first, and an image model with BatchNorm is only audited."""
    if kind == "text":
        return Text(depth=1), classify, texts()
    return networks.Network(), networks.classify, networks.images()


def only_warning(model, loss, batch, **options):
    with pytest.warns(wavelet.ScheduleWarning) as caught, wavelet.Wavelet(model, None, loss, **options) as engine:
        for _ in range(3):
            model.zero_grad()
            engine.backward(batch)
    (message,) = (str(warning.message) for warning in caught if warning.category is wavelet.ScheduleWarning)
    return message, engine.schedule


@pytest.mark.parametrize("kind", ["text", "images"])
@pytest.mark.parametrize("draw", OWNERS)
def test_a_generator_that_both_use_is_named_once(loader, draw, kind):
    model, loss, batch = job_of(kind)
    drawn = during_forwards(model, loader, DRAWS[draw])
    message, schedule = only_warning(model, lambda model, batch: loss(model, batch) * DRAWS[draw](), batch)
    cause = f"another thread draws from {OWNERS[draw]} global random generator"
    assert cause in message
    assert cause in schedule.reason
    assert len(set(drawn)) == len(drawn)


def test_so_is_one_that_a_budget_must_rewind(loader):
    blocks = (nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Dropout()) for _ in range(16))
    model = nn.Sequential(*blocks)
    during_forwards(model, loader, DRAWS["torch.rand"])
    batch = torch.randn(1024, 64)
    message, schedule = only_warning(model, lambda model, batch: model(batch).square().mean(), batch, budget="13MiB")
    assert "recomputed" in schedule.reason
    assert "another thread draws from torch's global random generator" in message


@pytest.mark.parametrize("kind", ["text", "images"])
def test_updates_of_shared_weights_are_not_blamed_on_the_loss(loader, kind):
    model, loss, batch = job_of(kind)
    memory = next(model.share_memory().parameters()).detach().numpy()
    during_forwards(model, loader, lambda: numpy.add(memory, 0.01, out=memory))  # as unseen as another process's write
    message, schedule = only_warning(model, loss, batch)
    assert "another process updates the model's shared weights" in message
    assert "Hogwild" in schedule.reason


def test_shared_weights_that_nobody_updates_keep_the_gain():
    assert networks.assert_trains_plainly(networks.Network().share_memory()).rewritten == networks.WITH_KERNELS


def test_the_libraries_are_left_as_they_were(loader):
    def patched():
        return type(random), type(numpy.random), type(torch), dict(vars(random.Random)), set(vars(torch.Tensor))

    model, loss, batch = job_of("text")
    functions = during_forwards(model, loader, lambda: (random.random, numpy.random.rand))
    before = patched()
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(batch)
    assert patched() == before
    assert set(functions) == {(random.random, numpy.random.rand)}
