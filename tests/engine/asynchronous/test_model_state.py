"""A forward may keep state in plain attributes, but may not write to a weight."""

import copy

import pytest
import torch
from torch import nn

import wavelet
from tests.support.models import assert_same, batches, loss, mlp

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


class Recurrent(nn.Module):
    """Adds its last output, which it keeps in a plain attribute, in one of several ways."""

    def __init__(self, kind):
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.kind = kind
        self.state = None if kind == "made by the first forward" else self.shaped(torch.zeros(6, 4))

    def shaped(self, tensor):
        return {"tuple": (tensor, 1), "dict": {"h": tensor}}.get(self.kind, tensor)

    def plain(self):
        return {"tuple": lambda s: s[0], "dict": lambda s: s["h"]}.get(self.kind, lambda s: s)(self.state)

    def forward(self, x):
        y = self.layer(x) if self.state is None else self.layer(x) + self.plain()
        if self.kind == "in place":
            self.state.copy_(y.detach())
        else:
            self.state = self.shaped(y.detach())
        return y


class Outputs(nn.Module):
    """Leaves behind what nobody reads in a forward, and keeps a table that it builds anew for a longer batch."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 4)
        self.seen = self.penalty = torch.zeros(())
        self.table = torch.ones(2)

    def forward(self, x):
        if len(x) > self.table.shape[0]:
            self.table = torch.ones(len(x))
        y = self.layer(x) * self.table[: len(x), None]
        self.seen = y.detach()
        self.penalty = y.square().mean()
        return y


@pytest.mark.parametrize("is_compiled", [False, True])
@pytest.mark.parametrize("kind", ["tensor", "in place", "tuple", "dict", "made by the first forward"])
def test_state_passes_from_each_batch_to_the_next(kind, is_compiled):
    model = Recurrent(kind)
    plain = copy.deepcopy(model)
    if is_compiled:
        model.compile(backend="eager")
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.0), loss, update="neighbour") as engine:
        losses = [engine.step(batch).loss for batch in batches(8, size=6)]
    assert losses == [loss(plain, batch).item() for batch in batches(8, size=6)]


def test_what_a_forward_only_reads_or_only_writes_is_fine():
    model = nn.Sequential(Outputs(), nn.Linear(4, 4))
    model.scale = torch.ones(3)
    model.table = [torch.ones(3)]
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss) as engine:
        for size in (2, 3, 4, 4, 4, 6):
            engine.step(batches(1, size=size)[0])


def test_watching_changes_no_number():
    """The first forwards are watched, later ones are not: the same batch gives the same loss."""
    model = mlp(depth=1)
    model.eval()
    model.unread = torch.ones(1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with wavelet.Wavelet(model, optimizer, loss) as engine:
        losses = {engine.step(batches(1)[0]).loss for _ in range(8)}
    assert len(losses) == 1


def test_functions_compiled_inside_the_model_work():
    """The compiler must not trip over the watcher."""

    class Inner(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(8, 4)
            self.unread = torch.ones(1)
            self.activate = torch.compile(lambda x: x.relu() * 2, backend="eager", fullgraph=True)

        def forward(self, x):
            return self.activate(self.layer(x))

    model = Inner()
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss) as engine:
        for batch in batches(6):
            engine.step(batch)


class Momentum(nn.Module):
    """An encoder that follows the other in the forward, as in MoCo and BYOL."""

    def __init__(self, write):
        super().__init__()
        self.query, self.key, self.write = nn.Linear(8, 4), nn.Linear(8, 4).requires_grad_(False), write

    def forward(self, x):
        with torch.no_grad():
            self.write(self.key.weight, self.query.weight)
        return self.query(x) - self.key(x)


def replace(mine, other):
    mine.data = mine.data * 0.9 + other.data * 0.1


def in_place(mine, other):
    mine.data.mul_(0.9).add_(other.data, alpha=0.1)


@pytest.mark.parametrize("write", [replace, in_place])
@pytest.mark.filterwarnings("ignore:the batch is split")  # the write changes the loss too
def test_a_forward_that_writes_a_parameter(write):
    """Each wave would have its own, or write what another one's backward reads."""
    model, data = Momentum(write), batches(4)
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, torch.optim.SGD(model.query.parameters(), lr=0.1), loss) as engine:
        with pytest.raises(ValueError, match=r"the forward writes the parameter 'key.weight'.*waves=1"):
            engine.step(data[0])
    model = copy.deepcopy(plain)
    with wavelet.Wavelet(
        model, torch.optim.SGD(model.query.parameters(), lr=0.1), loss, waves=1, update="synchronous"
    ) as engine:
        for batch in data:
            engine.step(batch)
    optimizer = torch.optim.SGD(plain.query.parameters(), lr=0.1)
    for batch in data:
        optimizer.zero_grad()
        loss(plain, batch).backward()
        optimizer.step()
    assert_same(list(model.state_dict().values()), list(plain.state_dict().values()))


def test_an_embedding_that_clips_its_own_rows_is_refused():
    model = nn.Sequential(nn.Embedding(9, 4, max_norm=1.0), nn.Linear(4, 1))
    with pytest.raises(ValueError, match="'0' is an embedding with max_norm"):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss)


def test_a_buffer_in_two_places_of_which_the_forward_replaces_one():
    """The other keeps the old one, and did so in one wave alone."""

    class Parted(nn.Module):
        def __init__(self, start):
            super().__init__()
            self.layer = nn.Linear(8, 4)
            self.register_buffer("now", torch.zeros(()))
            self.register_buffer("start", start(self.now))

        def forward(self, x):
            self.now = self.now + 1
            return 0 * self.layer(x) + self.now - self.start

    def engine_of(model, **options):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return wavelet.Wavelet(model, optimizer, lambda model, batch: model(batch[0]).mean(), **options)

    data = batches(5)
    with engine_of(Parted(lambda now: now)) as engine:
        with pytest.raises(ValueError, match=r"only one of 'now' and 'start', .* register a clone\(\) in one of them"):
            engine.step(data[0])
    for start, waves in ((torch.clone, 2), (lambda now: now, 1)):
        with engine_of(Parted(start), waves=waves, accumulate=waves) as engine:
            assert [engine.step(batch).loss for batch in data] == [1, 2, 3, 4, 5]
