"""By default the engine calls the loss once for each batch, on the whole batch, and undoes nothing."""

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.models import assert_same, trained_weights
from tests.support.texts import Text, assert_close, assert_plain, classify, logits, next_token, path_of, pooled, texts

pytestmark = pytest.mark.usefixtures("large_models")


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def test_the_loss_gets_the_callers_batch_once():
    def loss(model, batch):
        seen.append(batch)
        return next_token(model, batch)

    model, seen, batches = Text(), [], list(map(texts, range(10)))
    with wavelet.Wavelet(model, sgd(model), loss) as engine:
        for batch in batches:
            engine.step(batch)
            assert path_of(engine.schedule) == "whole skipping"
    assert list(map(id, seen)) == list(map(id, batches))


def mixing(model, batch):
    scores = pooled(model, batch)
    return F.cross_entropy(scores + 0.3 * scores.roll(1, 0), batch["classes"])


def reading_padding(model, batch):
    return logits(model, batch).square().mean()


@pytest.mark.parametrize(
    ("later", "path"), [(mixing, "whole skipping"), (reading_padding, {"whole", "whole skipping"})]
)
def test_a_loss_that_changes_in_the_middle_of_a_run_is_right_at_once(later, path):
    def loss(model, batch):
        return classify(model, batch) + weight * later(model, batch)

    model, weight = Text(), 0.0
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(6):
            weight = float(seed > 2)
            assert_plain(engine, model, loss, texts(seed), path=path)


def test_outputs_have_the_plain_values_at_the_padding_also_after_the_update():
    def loss(model, batch):
        scores = logits(model, batch)
        return {"loss": F.cross_entropy(scores.transpose(1, 2), batch["labels"]), "logits": scores}

    model = Text()
    with wavelet.Wavelet(model, sgd(model), loss) as engine:
        step = engine.step(texts())
        assert path_of(engine.schedule) == "whole skipping"
    torch.testing.assert_close(step.outputs["logits"], logits(Text(), texts()))


def test_a_resumed_run_has_the_same_bits_although_replays_pause_the_skipping():
    def loss(model, batch):
        return next_token(model, batch) + logits(model, batch).square().mean()

    def train(seeds, state=None):
        model, shares = Text(), []
        with wavelet.Wavelet(model, sgd(model), loss) as engine:
            if state is not None:
                engine.load_state_dict(state)
            for seed in seeds:
                engine.step(texts(seed))
                shares.append(engine.schedule.computed)
            return engine.state_dict(), trained_weights(model), shares

    _, wanted, shares = train(range(8))
    _, found, later_shares = train(range(4, 8), train(range(4))[0])
    assert later_shares == shares[4:]
    assert shares[0] > shares[4] == 1
    assert_same(found, wanted)


def test_a_state_has_the_gradient_that_the_loop_has_added_to_an_open_update():
    model, resumed = Text(), Text()
    with wavelet.Wavelet(model, sgd(model), classify, accumulate=2) as engine:
        model.words.weight.square().sum().backward()
        engine.step(texts(0))
        state = engine.state_dict()
        engine.step(texts(1))
    with wavelet.Wavelet(resumed, sgd(resumed), classify, accumulate=2) as engine:
        engine.load_state_dict(state)
        engine.step(texts(1))
    assert_same(trained_weights(resumed), trained_weights(model))


def test_an_open_engine_optimizes_its_model_outside_the_loss():
    model = Text()
    with wavelet.Wavelet(model, None, classify):
        assert type(logits(model, texts())) is not torch.Tensor
    assert type(logits(model, texts())) is torch.Tensor


@pytest.mark.parametrize("microbatches", [None, 3])
@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_step_adds_the_gradient_that_it_finds(accumulate, microbatches):
    model, plain = Text(), Text()
    optimizer = sgd(plain)
    with wavelet.Wavelet(model, sgd(model), classify, accumulate=accumulate, microbatches=microbatches) as engine:
        for seed in range(4):
            for text in model, plain:
                next_token(text, texts(10 + seed)).backward()
            engine.step(texts(seed))
            (classify(plain, texts(seed)) / accumulate).backward()
            if (seed + 1) % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
    assert_close(trained_weights(model), trained_weights(plain))


def test_one_wave_alone_is_the_plain_loop_bit_for_bit():
    plain = Text(dropout=0.1)
    optimizer = torch.optim.AdamW(plain.parameters())
    for seed in range(3):
        next_token(plain, texts(seed)).backward()
        optimizer.step()
        optimizer.zero_grad()
    model = Text(dropout=0.1)
    with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), next_token, waves=1) as engine:
        for seed in range(3):
            engine.step(texts(seed))
    assert_same(trained_weights(model), trained_weights(plain))
