"""A loss that trains tensors outside the model is rejected with several waves, and works with one."""

import pytest
import torch
from torch import nn

import wavelet
from tests.support.models import batches, loss, mlp

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


def engine_with(loss_function, **options):
    model = mlp(depth=1)
    return wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss_function, **options)


def test_a_parameter_of_the_losss_own_is_refused():
    """Its own optimizer would read a gradient that a wave's thread is writing."""
    scale = nn.Parameter(torch.zeros(2, 3))

    with engine_with(lambda model, batch: loss(model, batch) * torch.exp(-scale).mean()) as engine:
        with pytest.raises(
            ValueError, match=r"a parameter of shape \(2, 3\) that requires a gradient and is not in the model"
        ):
            engine.step(batches(1)[0])
        assert scale.grad is None


@pytest.mark.parametrize("kind", [nn.Parameter, torch.Tensor.requires_grad_])
@pytest.mark.parametrize("divide", [True, False])
def test_one_that_joins_later_is_refused(kind, divide):
    """As the discriminator of a VQGAN does: two threads then wrote and read its gradient."""
    scale, joined = kind(torch.zeros(3)), []

    def scaled(model, batch):
        value = loss(model, batch)
        return value * torch.exp(-scale).mean() if joined else value

    with engine_with(scaled, divide=divide, accumulate=1 if divide else 2) as engine:
        for batch in batches(5):
            engine.step(batch)
        joined.append(True)
        with pytest.raises(ValueError, match=r"of shape \(3,\) that requires a gradient and is not in the model"):
            for batch in batches(2):
                assert engine.step(batch).done  # until it is known whose tensor that is, nothing runs beside it


def test_one_that_is_unfrozen_later_is_found():
    """The graph has as many nodes as before; it is looked at again now and then."""
    scale = nn.Parameter(torch.ones(()), requires_grad=False)
    with engine_with(lambda model, batch: loss(model, batch) * scale) as engine:
        for batch in batches(5):
            engine.step(batch)
        scale.requires_grad_()
        with pytest.raises(ValueError, match="is not in the model"):
            for batch in batches(5):
                engine.step(batch)


def test_tensors_that_the_loss_makes_are_fine():
    def penalised(model, batch):
        x = batch[0].clone().requires_grad_()
        (gradient,) = torch.autograd.grad(model(x).square().sum() / 10, x, create_graph=True)
        return loss(model, (x, batch[1])) + gradient.square().mean()

    model = mlp(depth=1)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), penalised) as engine:
        for batch in batches(20):
            engine.step(batch)


def test_with_one_wave_it_is_trained_as_in_a_plain_loop():
    results = []
    for plain in (True, False):
        scale = nn.Parameter(torch.zeros(()))
        own = torch.optim.SGD([scale], lr=0.1)

        def scaled(model, batch, scale=scale):
            return loss(model, batch) * torch.exp(-scale) + scale

        model = mlp(depth=1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        engine = None if plain else wavelet.Wavelet(model, optimizer, scaled, waves=1)
        torch.manual_seed(3)
        for batch in batches(6):
            own.zero_grad()
            if engine is None:
                optimizer.zero_grad()
                scaled(model, batch).backward()
                optimizer.step()
            else:
                engine.step(batch)
            own.step()
        results.append(scale.item())
    assert results[0] == results[1] != 0


def test_batches_may_require_gradients():
    with engine_with(loss, accumulate=2) as engine:  # of a divided one each wave would write them
        for x, y in batches(4):
            engine.step((x.requires_grad_(), y))


def test_a_frozen_teacher_outside_is_fine():
    teacher = mlp(depth=1, norm=False).requires_grad_(False)

    def distilled(model, batch):
        x, _ = batch
        return (model(x) - teacher(x)).square().mean()

    with engine_with(distilled) as engine:
        for batch in batches(4):
            engine.step(batch)


@pytest.mark.parametrize("method", ["drain", "flush", "state_dict"])
def test_a_loss_that_calls_its_engine_is_refused(method):
    def calling(model, batch):
        if len(batch[0]) == 3:
            getattr(engine, method)()
        return loss(model, batch)

    first, *others = batches(5)
    with engine_with(calling) as engine:
        engine.step(first)
        with pytest.raises(ValueError, match="a loss function or a hook calls the engine that is running it"):
            engine.step([tensor[:6] for tensor in first])
        for batch in others:
            engine.step(batch)
