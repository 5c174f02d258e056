"""Counters in plain attributes pass from one forward to the next, and the user's changes reach every wave."""

import enum

import pytest
import torch
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel

import wavelet
from tests.support.models import batches, loss

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


class Warming(nn.Module):
    """A warm-up that counts its steps itself."""

    def __init__(self):
        super().__init__()
        self.layer, self.steps = nn.Linear(8, 4), 0

    def forward(self, x):
        self.steps += 1
        if x.isnan().any():
            raise KeyError("a bad sample")
        return self.layer(x) * min(1.0, float(self.steps) / 10)

    def go_to(self, steps):
        self.steps = steps


class WarmingByBuffer(Warming):
    """The same, and a running mean that counts what it has seen."""

    def __init__(self):
        super().__init__()
        del self.steps
        self.register_buffer("steps", torch.zeros(()))
        self.norm = nn.BatchNorm1d(8, momentum=None)

    def forward(self, x):
        return super().forward(self.norm(x))

    def go_to(self, steps):
        self.steps.fill_(steps)


def engine_of(model, loss_function=loss, **options):
    return wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss_function, **options)


def counting(model, batch):
    return {"loss": loss(model, batch), "steps": int(model.steps)}


@pytest.mark.parametrize("kind", [Warming, WarmingByBuffer])
@pytest.mark.parametrize("waves", [1, 2, 3])
@pytest.mark.filterwarnings("ignore:the batch is split")  # BatchNorm holds one of the counters
def test_a_counter_counts_each_batch_once(waves, kind):
    model, seen = kind(), []
    with engine_of(model, counting, waves=waves) as engine:
        for number, batch in enumerate(batches(9)):
            if number in (0, 5):
                with pytest.raises(KeyError, match="a bad sample"):
                    engine.step((torch.full((4, 8), torch.nan), batch[1][:4]))
            if number == 7:
                model.go_to(100)
            steps = engine.step(batch).outputs["steps"]  # what each part has seen, or the number itself
            assert waves == 1 or steps == steps[:1] * waves
            seen.append(steps if waves == 1 else steps[0])
            assert model.steps == seen[-1]
        state = engine.state_dict()
    assert seen == [1, 2, 3, 4, 5, 6, 7, 101, 102]
    if kind is WarmingByBuffer:
        assert model.norm.num_batches_tracked == 9 * waves
    with engine_of(kind(), counting, waves=waves) as engine:
        engine.load_state_dict(state)
        assert engine.step(batches(1)[0]).outputs["steps"] == (103 if waves == 1 else [103] * waves)


class Counting(nn.Module):
    """Keeps a number of samples, one of those with the label 1, and a temperature: as attributes, and as buffers."""

    def __init__(self, in_buffers):
        super().__init__()
        self.layer = nn.Linear(8, 4)
        for name, value in {"samples": 0, "ones": 0, "temperature": 1.0, "ready": 0}.items():
            if in_buffers:
                self.register_buffer(name, torch.tensor(value))
            else:
                setattr(self, name, value)
        self.register_buffer("first", torch.zeros(8))

    def forward(self, x, y):
        if not self.ready:
            self.first, self.ready = x[0], self.ready + 1
        self.samples = self.samples + len(x)
        self.ones = (
            self.ones + (y == 1).sum() if isinstance(self.ones, torch.Tensor) else self.ones + int((y == 1).sum())
        )
        self.temperature = self.temperature * 0.5
        return self.layer(x) * self.temperature


@pytest.mark.parametrize("in_buffers", [False, True])
@pytest.mark.parametrize("waves", [2, 3])
@pytest.mark.filterwarnings("ignore:the batch is split")  # the output depends on the counts
def test_numbers_are_those_of_the_plain_loop(in_buffers, waves):
    """Also of a run that is resumed; and if the first batch has a one in each part, as if it counted batches."""
    data = [(x, y * (y > 1)) for x, y in batches(6)]
    for _, y in data[:1]:
        y[:] = 0
        y[:: len(y) // waves] = 1

    def in_forward(model, batch):
        return nn.functional.cross_entropy(model(*batch), batch[1])

    plain = Counting(in_buffers)
    for batch in data:
        in_forward(plain, batch)
    for resumes in (False, True):
        model = Counting(in_buffers)
        engine = engine_of(model, in_forward, waves=waves)
        for number, batch in enumerate(data):
            if resumes and number == 3:
                state = engine.state_dict()
                engine.close()
                model = Counting(in_buffers)
                engine = engine_of(model, in_forward, waves=waves)
                engine.load_state_dict(state)
            engine.step(batch)
        engine.close()
        for name in ("samples", "ones", "temperature", "ready"):
            assert getattr(model, name) == getattr(plain, name), name
        assert torch.equal(model.first, plain.first)


class CountingLate(nn.Module):
    """Its counter is in the class until the first forward; it leaves a result on itself, as for an auxiliary loss."""

    steps = 0

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.steps += 1
        self.calls += 1
        found = self.layer(x)
        self.auxiliary = found.square().mean()
        if x.isnan().any():
            raise KeyError("a bad sample")
        return found


@pytest.mark.parametrize("waves", [2, 3])
@pytest.mark.parametrize("bad", [0, 2], ids=["from the first batch on", "after one that failed"])
def test_counters_that_the_first_forward_makes(waves, bad):
    """A batch that fails in its last part has been in the model before."""
    model = CountingLate()
    with engine_of(model, waves=waves) as engine:
        for x, y in batches(bad and 1):
            x[-1] = torch.nan
            with pytest.raises(KeyError, match="a bad sample"):
                engine.step((x, y))
        for batch in batches(5):
            engine.step(batch)
    assert model.steps == model.calls == 5 + bool(bad)


class Masked(WarmingByBuffer):
    """Has a buffer of flags, and takes no small batches, or none that cannot be halved evenly."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mask", torch.ones(8, dtype=torch.bool))

    def forward(self, x):
        if len(x) % self.multiple:
            raise ValueError("unlike groups")
        return super().forward(x * self.mask)


@pytest.mark.parametrize("multiple", [1, 8])
@pytest.mark.filterwarnings("ignore:the batch is split")  # the model has BatchNorm
def test_a_counter_also_counts_batches_when_no_check_is_possible(multiple):
    model = Masked()
    model.multiple = multiple
    with engine_of(model) as engine:
        for batch in batches(6, size=16):
            engine.step(batch)
    assert model.steps == 6


class Corrected(nn.Module):
    """Divides a moving average by what its zeros at the start have made of it."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.register_buffer("mean", torch.zeros(8))
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        self.steps += 1
        self.mean.lerp_(x.abs().mean(0).detach(), 0.01)
        return self.layer(x / (self.mean / (1 - 0.99**self.steps)))


@pytest.mark.parametrize("waves", [1, 2, 3])
def test_a_counter_beside_a_moving_average_counts_as_it_moves(waves):
    model = Corrected()
    with engine_of(model, waves=waves) as engine:
        for x, y in batches(9):
            engine.step((torch.ones_like(x), y))
    torch.testing.assert_close(model.mean / (1 - 0.99**model.steps), torch.ones(8))


class Scale(enum.Enum):
    SMALL = 1.0
    LARGE = 1000.0


class Scaled(nn.Module):
    """Counts in a tuple, and scales by what the user may change."""

    def __init__(self):
        super().__init__()
        self.layer, self.counts = nn.Linear(8, 4), (0, "forwards")
        self.scale, self.pair = Scale.SMALL, (1.0, None)

    def forward(self, x):
        self.counts = (self.counts[0] + 1, "forwards")
        return 0 * self.layer(x) + self.scale.value * self.pair[0] * self.counts[0]


@pytest.mark.parametrize("waves", [1, 2])
def test_tuples_and_members_of_an_enum_are_values_too(waves):
    """Those that the user changes, and the tuples that a forward does."""
    model = Scaled()
    whole = {"waves": waves, "accumulate": waves}
    with engine_of(model, lambda model, batch: model(batch[0]).mean(), **whole) as engine:
        assert [engine.step(batch).loss for batch in batches(4)] == [1, 2, 3, 4]
        model.scale = Scale.LARGE
        assert engine.step(batches(1)[0]).loss == 5000
        model.pair = (2.0, None)
        assert engine.step(batches(1)[0]).loss == 12000
        assert model.counts == (6, "forwards")
        state = engine.state_dict()
    with engine_of(Scaled(), lambda model, batch: model(batch[0]).mean(), **whole) as engine:
        engine.load_state_dict(state)
        assert engine.step(batches(1)[0]).loss == 7


@pytest.mark.filterwarnings("ignore:.*gradient_checkpointing_enable:FutureWarning")  # other versions lack the new name
def test_checkpointing_that_is_switched_on_later():
    """It sets a flag and a function that were not there when the model was copied."""
    model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_positions=4, n_embd=8, n_layer=2, n_head=1))
    tokens, calls = torch.arange(4)[None], []
    with engine_of(model, lambda model, batch: model(batch, labels=batch, use_cache=False).loss) as engine:
        engine.step(tokens)
        engine.drain()
        model.gradient_checkpointing_enable()
        for block in model.transformer.h:
            whole = block._gradient_checkpointing_func
            block._gradient_checkpointing_func = lambda *inputs, whole=whole: calls.append(1) or whole(*inputs)
        for _ in range(2):
            engine.step(tokens)
    assert len(calls) == 4


class Cached(nn.Module):
    """Sets up what it needs when it needs it, and remembers that in numbers and flags."""

    def __init__(self):
        super().__init__()
        self.layer, self.table, self.length, self.ready, self.hooks = nn.Linear(8, 4), torch.zeros(0), 0, False, []

    def forward(self, x):
        if len(x) > self.length:
            self.table, self.length = torch.ones(len(x), 1), len(x)
        if not self.ready:
            self.ready = True
            self.hooks.append(torch.relu)
        return self.hooks[0](self.layer(x)) * self.table[: len(x)]


def test_attributes_that_describe_other_state_stay_with_it():
    with engine_of(Cached()) as engine:
        for batch in batches(4):
            engine.step(batch)


def test_a_model_that_sets_up_its_hooks_in_the_first_forward():
    """Each wave's outputs are whole."""
    model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_positions=4, n_embd=8, n_layer=2, n_head=1))
    tokens = torch.arange(4)[None]

    def found(model, batch):
        result = model(batch, labels=batch, output_hidden_states=True)
        return {"loss": result.loss, "states": len(result.hidden_states)}

    with engine_of(model, found) as engine:
        assert {engine.step(tokens).outputs["states"] for _ in range(4)} == {3}


class Auxiliary(Warming):
    """Counts, and leaves a tensor to be looked at."""

    def forward(self, x):
        self.seen = super().forward(x)
        return self.seen


class Codebook(nn.Module):
    """Sets a buffer up by its first batch, and changes its mode by a short one."""

    def __init__(self):
        super().__init__()
        self.layer, self.ready, self.mode = nn.Linear(8, 4), False, "short"
        self.register_buffer("book", torch.zeros(4))

    def forward(self, x):
        z = self.layer(x)
        if not self.ready:
            self.book.copy_(z[0].detach())
            self.ready = True
        if len(x) > 6:
            self.mode = "long"
        return (z - self.book) * (2 if self.mode == "long" else 1)


@pytest.mark.parametrize("waves", [1, 2, 3])
@pytest.mark.parametrize("make", [Auxiliary, Codebook])
def test_attributes_that_describe_shared_state_reach_the_next_forward(make, waves):
    """Also to the user's model, and through a saved state. Batches are whole, as the codebook tells them by length."""
    data = [batches(1, size=size, seed=size)[0] for size in (4, 8, 3, 5, 9, 6)]
    torch.manual_seed(0)
    plain = make()
    expected = [loss(plain, batch).item() for batch in data]
    torch.manual_seed(0)
    model = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with wavelet.Wavelet(model, optimizer, loss, waves=waves, accumulate=waves) as engine:
        assert [engine.step(batch).loss for batch in data[:5]] == pytest.approx(expected[:5])
        state = engine.state_dict()
    again = make()
    optimizer = torch.optim.SGD(again.parameters(), lr=0.0)
    with wavelet.Wavelet(again, optimizer, loss, waves=waves, accumulate=waves) as engine:
        engine.load_state_dict(state)
        assert engine.step(data[5]).loss == pytest.approx(expected[5])
    for name in ("steps", "ready", "mode"):
        assert getattr(again, name, None) == getattr(plain, name, None)
