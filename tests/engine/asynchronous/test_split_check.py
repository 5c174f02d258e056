"""The split check rejects, or warns of, losses whose gradient changes when a batch is divided."""

import linecache
import random
import warnings

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, dropout, normalize

import wavelet
from tests.support.models import batches

from .test_parts import first_update, of_tokens
from .user_changes import small

pytestmark = pytest.mark.usefixtures("asynchronous_rule")

CLASS_WEIGHTS = torch.tensor([1.0, 20.0, 1.0, 1.0])


def by_class(model, batch):
    return cross_entropy(model(batch[0]), batch[1], CLASS_WEIGHTS)


def and_more(loss_function):
    """Of two kinds of means, which no one weight makes right."""
    return lambda model, batch: loss_function(model, batch) + 0.1 * model(batch[0]).square().mean()


def contrastive(model, batch):
    features = normalize(model(batch[0]))
    return cross_entropy(features @ features.T, torch.arange(len(features)))


def augmented(model, batch):
    return contrastive(model, (dropout(noisy(batch[0]), 0.1),))


def noisy(x):
    return x + 0.5 * torch.randn_like(x)


def mixed_up(model, batch):
    share, order = torch.rand(()), torch.randperm(len(batch[0]))
    found = model(share * batch[0] + (1 - share) * batch[0][order])
    first, second = (cross_entropy(found, labels) for labels in (batch[1], batch[1][order]))
    return share * first + (1 - share) * second


def summed(model, batch):
    return cross_entropy(model(batch[0]), batch[1], reduction="sum")


@pytest.mark.parametrize(
    "total",
    [
        summed,
        lambda model, batch: cross_entropy(model(batch[0]), batch[1], reduction="sum") / 16,
        lambda model, batch: model(batch[0]).square().sum() + 0.5 * model(batch[0]).abs().sum(),
        lambda model, batch: noisy(model(noisy(batch[0]))).square().sum(),  # as of a VAE
        lambda model, batch: model(dropout(noisy(batch[0]))).square().sum(),
        lambda model, batch: (model(batch[0]) @ noisy(torch.eye(4))).square().sum(),  # weights that are drawn
    ],
)
def test_a_loss_that_is_a_sum_is_refused(total):
    model, batch = small(dropout=0.0, norm=False), batches(1, size=16)[0]
    state = torch.get_rng_state()
    with pytest.raises(ValueError, match="the loss is a sum over the samples"):
        first_update(total, batch, model=model)
    assert torch.equal(torch.get_rng_state(), state)


def test_a_sum_is_refused_also_of_a_model_that_is_to_be_compiled_and_built_anew():
    model = small()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        pytest.raises(ValueError, match="the loss is a sum over the samples"),
        wavelet.Wavelet(model, optimizer, summed, compile=True) as engine,
    ):
        engine.step(batches(1, size=16)[0])


class Detector(nn.Module):
    """As torchvision's: losses in training, and detections in eval mode."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 1)

    def forward(self, x):
        return {"loss": self.layer(x).square().sum()} if self.training else [self.layer(x)]


@pytest.mark.parametrize(
    ("model", "total", "size"),
    [(None, lambda model, x: model(x).square().sum(), 2), (Detector(), lambda model, x: model(x)["loss"], 8)],
    ids=["two samples", "no loss in eval mode"],
)
def test_a_sum_is_refused_with_few_samples_to_check(model, total, size):
    with pytest.raises(ValueError, match="the loss is a sum over the samples"):
        first_update(total, torch.randn(size, 8), model=model)


def test_a_batch_that_nobody_can_write_into_is_measured():
    def by_position(model, batch):
        return cross_entropy(model(batch[0]) + batch[2], batch[1])

    (x, y), positions = batches(1, size=16)[0], torch.arange(4.0).expand(16, 4)
    model = small(norm=False)
    assert wavelet.profile(model, by_position, (x, y, positions)).samples == 16
    first_update(by_position, (x, y, positions), waves="auto")


def test_a_loss_that_writes_into_its_batch_does_so_in_a_copy():
    def scaling(model, batch):
        batch[0].div_(10)
        return cross_entropy(model(batch[0]), batch[1])

    model, (x, y) = small(norm=False), batches(1, size=16)[0]
    before = x.clone()
    wavelet.profile(model, scaling, (x, y))
    assert torch.equal(x, before)
    value, _ = first_update(scaling, (x, y))
    assert torch.equal(x, before)
    assert value == pytest.approx(first_update(scaling, (x, y), waves=1)[0])


@pytest.mark.parametrize("loss_function", [mixed_up, contrastive, augmented])
def test_a_loss_that_is_not_a_mean_over_samples_is_reported(loss_function):
    x, _ = batches(1, size=16)[0]
    with pytest.warns(UserWarning, match="its loss is not the mean of the losses of its microbatches") as told:
        first_update(loss_function, (x, torch.arange(16) // 4))
    assert "engine.step(batch)" in linecache.getline(told[0].filename, told[0].lineno)


def of_pairs(model, batch):
    """Draws those of a class together; with none, or too few samples, it has no gradient."""
    features = normalize(model(batch[0] * random.uniform(0.8, 1.2)))
    pairs = (batch[1][:, None] == batch[1]) & ~torch.eye(len(features), dtype=torch.bool)
    return -(features @ features.T).log_softmax(1)[pairs].mean()


@pytest.mark.parametrize("labels", [torch.arange(64) // 2, torch.arange(64) % 32], ids=["neighbours", "two views"])
def test_samples_that_interact_in_pairs_are_found_in_large_batches(labels):
    with pytest.warns(UserWarning, match="if samples interact"):
        first_update(of_pairs, (batches(1, size=64)[0][0], labels))


def test_a_growing_term_that_is_not_a_mean_is_reported_later_and_once():
    """As the divergence of a VAE does, of which the first batch shows next to nothing."""
    model, seen = small(dropout=0.0, norm=False), []

    def growing(model, batch):
        return cross_entropy(model(batch[0]), batch[1]) + seen[-1] * model(batch[0]).square().sum()

    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with wavelet.Wavelet(model, optimizer, growing) as engine, warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        for number, batch in enumerate(batches(101, size=16), 1):
            seen.append(0.0 if number < 10 else 1e-3)
            engine.step(batch)
            assert len(told) == (number >= 10)
    assert "If a term is a sum over samples" in str(told[0].message)


class Recurrent(nn.Module):
    """Begins where the batch before has ended, sample by sample."""

    def __init__(self):
        super().__init__()
        self.layer = nn.GRU(8, 4, batch_first=True)
        self.register_buffer("last", torch.zeros(1, 1, 4))

    def forward(self, x):
        last = self.last if self.last.shape[1] == len(x) else x.new_zeros(1, len(x), 4)
        found, last = self.layer(x, last)
        self.last = last.detach()
        return found


@pytest.mark.filterwarnings("ignore:the batch is split")  # that state changes the loss too
def test_state_with_an_entry_per_sample_is_reported():
    with pytest.warns(UserWarning, match="the forward keeps 'last', a buffer with an entry for each sample"):
        first_update(lambda model, x: model(x).square().mean(), torch.randn(8, 5, 8), model=Recurrent())


def test_an_error_of_the_forward_says_that_it_had_a_part():
    def of_whole_batches(model, batch):
        return cross_entropy(model(batch[0]), torch.zeros(16, dtype=torch.long))

    with pytest.raises(ValueError, match="Expected input batch_size") as raised:
        first_update(of_whole_batches, batches(1, size=16)[0])
    assert "this was a microbatch with 8 samples" in raised.value.__notes__[0]


def test_a_mean_over_only_some_samples_is_reported_on_the_first_batch():
    """Though the longest come first, as in a batch that is sorted by length."""

    def by_length(model, batch):
        x, _, lengths = batch
        mask = torch.arange(4) < lengths[:, None]
        return (model(x).square() * mask).sum() / mask.sum()

    with pytest.warns(UserWarning, match="couples its samples"):
        first_update(by_length, (*batches(1, size=16)[0], torch.tensor([4] * 3 + [3] * 5 + [2] * 4 + [1] * 4)))


class TimeFirst(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind

    def forward(self, x):
        found = self.layer(x, x, x) if isinstance(self.layer, nn.MultiheadAttention) else self.layer(x)
        return found[0].transpose(1, 2)


@pytest.mark.parametrize(
    ("layer", "width"), [(nn.LSTM(8, 4), 8), (nn.MultiheadAttention(4, 2), 4)], ids=["LSTM", "attention"]
)
def test_sequences_with_time_first_are_reported(layer, width):
    with pytest.warns(UserWarning, match="time is the first dimension"):
        first_update(of_tokens, (torch.randn(9, 4, width), torch.ones(9, 4).long()), model=TimeFirst(layer))


@pytest.mark.parametrize(("size", "trains", "places"), [(16, True, 1), (16, False, 1), (16, True, 4), (24, True, 1)])
def test_batch_norm_over_few_samples_is_reported(recwarn, size, trains, places):
    model = nn.Sequential(
        nn.Unflatten(1, (8, places)) if places > 1 else nn.Identity(), nn.BatchNorm1d(8), nn.Flatten()
    )
    model[1].train(trains)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).square().mean()) as engine:
        engine.step(torch.randn(size, 8 * places))
    told = [
        "BatchNorm takes its statistics from parts of a batch of 16 samples" in str(warning.message)
        for warning in recwarn
    ]
    assert told == [True] * (size < 24 and trains and places == 1)


def test_sequences_with_samples_first_are_divided_in_silence(recwarn):
    model = TimeFirst(nn.LSTM(8, 4, batch_first=True))
    first_update(of_tokens, (torch.randn(8, 6, 8), torch.randint(4, (8, 6))), model=model)
    assert not [str(warning.message) for warning in recwarn]


def diffusing(model, batch):
    times, noise = torch.randint(1, 9, (len(batch[0]),)), torch.randn_like(batch[0])
    return (model(batch[0] + times[:, None] * noise) - noise[:, :4]).square().mean()


def test_a_mean_with_noise_is_divided_in_silence(recwarn):
    first_update(diffusing, batches(1, size=16)[0])
    assert not [str(warning.message) for warning in recwarn]


def test_a_vanishing_gradient_is_not_reported_as_a_mismatch(recwarn):
    """At the minimum of a whole data set those of the halves cancel, and rounding is left."""
    x, y = torch.randn(8, 4), torch.randn(8, 1)  # so few that all are tried
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    with wavelet.Wavelet(
        model, optimizer, lambda model, batch: (model(batch[0]) - batch[1]).square().mean(), update="synchronous"
    ) as engine:
        for _ in range(1000):
            engine.step((x, y))
    assert not [str(warning.message) for warning in recwarn]


def test_a_resumed_run_is_not_refused_for_what_it_was_warned_of():
    weight = [0.0]

    def growing(model, batch):
        return cross_entropy(model(batch[0]), batch[1]) + weight[0] * model(batch[0]).square().sum()

    data = batches(2, size=16)
    first, second = (small(dropout=0.0, norm=False) for _ in range(2))
    with wavelet.Wavelet(first, torch.optim.SGD(first.parameters(), lr=1e-4), growing) as engine:
        engine.step(data[0])
        state = engine.state_dict()
    weight[0] = 1e3
    with wavelet.Wavelet(second, torch.optim.SGD(second.parameters(), lr=1e-4), growing) as engine:
        engine.load_state_dict(state)
        with pytest.warns(UserWarning, match="If a term is a sum"):
            engine.step(data[1])


def told(model, batch):
    return {"loss": by_class(model, batch), "weight": CLASS_WEIGHTS[batch[1]].sum()}


def smoothed(model, batch):
    return 0.5 * cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1)


def selected(model, batch):
    kept = batch[1] != -100
    return cross_entropy(model(batch[0])[kept], batch[1][kept])


def beside_the_models_own(model, batch):
    """As a Trainer's models compute a loss that a compute_loss of the user's does not take."""
    cross_entropy(model(batch[0]), batch[1])
    return by_class(model, batch)


@pytest.mark.parametrize("loss_function", [by_class, told, of_tokens, smoothed, selected, beside_the_models_own])
def test_unequally_weighted_targets_give_the_plain_update(recwarn, loss_function):
    """Class weights, and targets that are left out, of which a half may have none."""
    x, y = batches(1, size=16)[0]
    if loss_function in (of_tokens, smoothed, selected):
        y[:9] = -100
    value, weights = first_update(loss_function, (x, y))
    expected, right = first_update(loss_function, (x, y), waves=1)
    assert value == pytest.approx(expected)
    torch.testing.assert_close(weights, right)
    assert not [str(warning.message) for warning in recwarn]
