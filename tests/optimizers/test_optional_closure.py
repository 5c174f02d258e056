"""Optimizers that declare their closure as optional."""

import pytest
import torch

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, next_token, path_of, texts


class SharpnessAware(torch.optim.SGD):
    def ask(self, closure):
        assert closure is not None

    @torch.no_grad()
    def step(self, closure=None):
        self.ask(closure)
        weights = [weight for weight in self.param_groups[0]["params"] if weight.grad is not None]
        moves = [0.5 * weight.grad for weight in weights]
        torch._foreach_add_(weights, moves)
        self.zero_grad()
        torch.enable_grad()(closure)()
        torch._foreach_sub_(weights, moves)
        super().step()


class Raising(SharpnessAware):
    def ask(self, closure):
        if closure is None:
            raise RuntimeError("SAM requires closure")


class NotAsking(SharpnessAware):
    def ask(self, closure):
        pass


@pytest.mark.parametrize("kind", [SharpnessAware, Raising])
def test_one_that_asks_for_it_trains_as_in_the_plain_loop(kind, large_models):
    plain, model = Text(depth=1), Text(depth=1)
    optimizer = kind(plain.parameters(), lr=0.1)
    with wavelet.Wavelet(model, kind(model.parameters(), lr=0.1), next_token) as engine:
        for batch in map(texts, range(3)):
            optimizer.zero_grad()
            loss = next_token(plain, batch)
            loss.backward()
            optimizer.step(lambda batch=batch: next_token(plain, batch).backward())
            assert engine.step(batch).loss == pytest.approx(loss.item())
    assert_close(list(model.parameters()), list(plain.parameters()))
    assert path_of(engine.schedule) == "whole skipping"


@pytest.mark.parametrize(("kind", "accumulate"), [(NotAsking, 1), (SharpnessAware, 2)])
def test_where_it_cannot_have_one_the_error_names_the_remedy(kind, accumulate):
    model = Text(depth=1)
    with wavelet.Wavelet(model, kind(model.parameters(), lr=0.1), next_token, accumulate=accumulate) as engine:
        with pytest.raises(ValueError, match=r"needs a closure.*engine\.backward"):
            engine.step_many([texts()] * accumulate)


def test_one_that_does_not_ask_gets_none():
    class Ordinary(torch.optim.SGD):
        def step(self, closure=None):
            closures.append(closure)
            super().step(closure)

    model, closures = Text(depth=1), Log()
    with wavelet.Wavelet(model, Ordinary(model.parameters()), next_token) as engine:
        engine.step(texts())
    assert closures == [None]
