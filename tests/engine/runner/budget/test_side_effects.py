"""Under a budget, what a loss writes is written once, and what a forward leaves behind is the whole batch's.

Each program is made twice. One runs in the plain loop, and the other, which shares nothing with it, in an engine.
"""

import copy
import itertools
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.budget.test_choices import MIB, peak  # noqa: F401
from tests.engine.runner.inside.test_same_gradient import inside
from tests.support.texts import assert_close, gradients

SAMPLES, TOKENS, WIDTH = 32, 16, 8
TIGHT, AMPLE = 5 * MIB // 4, 256 * MIB
"""The plain loop takes about 2 MiB."""
BLOCKS = ["blocks.0", "blocks.1"]


def block(hidden=32 * WIDTH):
    return nn.Sequential(nn.Linear(WIDTH, hidden), nn.Tanh(), nn.Linear(hidden, WIDTH))


class Encoder(nn.Module):
    """``note`` gets the features."""

    def __init__(self, note=lambda features: None, dropout=0.0):
        super().__init__()
        self.blocks = nn.ModuleList(block() for _ in BLOCKS)
        self.note, self.dropout = note, dropout

    def forward(self, inputs):
        for each in self.blocks:
            inputs = inputs + each(inputs)
        features = F.dropout(inputs.mean(1), self.dropout)
        self.note(features.detach())
        return features


def batch_of(seed):
    return torch.randn(SAMPLES, TOKENS, WIDTH, generator=torch.Generator().manual_seed(seed))


def contrast(left, right):
    return F.cross_entropy(5 * F.normalize(left) @ F.normalize(right).T, torch.arange(len(left)))


def seeded(make):
    torch.manual_seed(0)
    return make()


def assert_trains_as_plain(make, steps=2, **options):
    """``make`` returns a model, its loss, and any other tensors to compare. Returns the closed engine."""
    (model, loss, *state), (plain, plain_loss, *plain_state) = seeded(make), seeded(make)
    wanted = []
    for step in range(steps):
        torch.manual_seed(step)
        (value := plain_loss(plain, batch_of(step))).backward()
        wanted.append((value.item(), gradients(plain)))
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for step, (value, gradient) in enumerate(wanted):
            torch.manual_seed(step)
            assert engine.backward(batch_of(step)).loss == pytest.approx(value, rel=1e-5)
            assert_close(gradients(model), gradient, 1e-4)
    torch.testing.assert_close([model.state_dict(), *state], [plain.state_dict(), *plain_state])
    return engine


def in_place(key, query):
    for theirs, ours in zip(key.parameters(), query.parameters(), strict=True):
        theirs.mul_(0.9).add_(ours, alpha=0.1)


def through_data(key, query):
    for theirs, ours in zip(key.parameters(), query.parameters(), strict=True):
        theirs.data.lerp_(ours.data, 0.1)


def assigned(key, query):
    for theirs, ours in zip(key.parameters(), query.parameters(), strict=True):
        theirs.data = 0.9 * theirs.data + 0.1 * ours.data


def foreach(key, query):
    torch._foreach_lerp_(list(key.parameters()), list(query.parameters()), 0.1)


def loaded(key, query):
    ours = query.state_dict()
    key.load_state_dict({name: theirs.lerp(ours[name], 0.1) for name, theirs in key.state_dict().items()})


def into_out(key, query):
    for theirs, ours in zip(key.parameters(), query.parameters(), strict=True):
        torch.lerp(theirs, ours, 0.1, out=theirs.detach())


def with_momentum(update, *, is_outside=False, compare=contrast, is_copy=False):
    query = Encoder()
    key = (copy.deepcopy(query) if is_copy else Encoder()).requires_grad_(False)

    def loss(model, batch):
        with torch.no_grad():
            update(key, model["query"])
            keys = key(batch.flip(2))
        return compare(model["query"](batch), keys)

    return nn.ModuleDict({"query": query} if is_outside else {"query": query, "key": key}), loss, [*key.parameters()]


@pytest.mark.parametrize("is_outside", [False, True], ids=["in the model", "outside"])
@pytest.mark.parametrize("update", [in_place, through_data, assigned, foreach, loaded, into_out])
def test_a_measurement_does_not_move_a_momentum_encoder(update, is_outside):
    engine = assert_trains_as_plain(lambda: with_momentum(update, is_outside=is_outside), budget=AMPLE)
    assert engine.runtime.rehearsals.seconds > 0


def test_a_momentum_encoder_runs_as_microbatches_after_one_update():
    engine = assert_trains_as_plain(lambda: with_momentum(through_data), budget=TIGHT)
    assert sorted(inside(engine)) == ["key", "query"]


@pytest.mark.parametrize(("update", "is_outside"), [(through_data, False), (in_place, True), (assigned, True)])
@pytest.mark.usefixtures("large_models")
def test_a_loss_that_moves_weights_keeps_its_batch_whole(update, is_outside):
    """Its samples are independent, and both encoders begin equal, so that no value shows the write."""
    options = {"is_outside": is_outside, "compare": F.mse_loss, "is_copy": True}
    engine = assert_trains_as_plain(lambda: with_momentum(update, **options), microbatches="auto")
    assert "the forward changes a parameter" in engine.schedule.reason


def copy_state(key, query):
    key.load_state_dict(query.state_dict())


def assign_clones(key, query):
    for theirs, ours in zip(key.parameters(), query.parameters(), strict=True):
        theirs.data = ours.data.clone()


@pytest.mark.parametrize("options", [{"budget": AMPLE}, {"microbatches": "auto"}], ids=["budget", "microbatches"])
@pytest.mark.parametrize("update", [through_data, assigned, lambda *_: None], ids=["written", "assigned", "frozen"])
@pytest.mark.parametrize("initialize", [copy_state, assign_clones])
@pytest.mark.usefixtures("large_models")
def test_a_teacher_that_a_flag_outside_the_model_initializes_once_stays_initialized(initialize, update, options):
    def make():
        pending = [initialize]

        def initialize_and_update(key, query):
            if pending:
                pending.pop()(key, query)
            update(key, other)

        other = Encoder()
        return with_momentum(initialize_and_update, is_outside=True)

    assert assert_trains_as_plain(make, **options).runtime.rehearsals.seconds > 0


@pytest.mark.parametrize("options", [{"budget": AMPLE}, {"microbatches": "auto"}], ids=["budget", "microbatches"])
@pytest.mark.usefixtures("large_models")
def test_an_average_that_the_loss_swaps_in_and_out_leaves_the_weight_as_it_was(options):
    def make():
        teacher, average = Encoder().requires_grad_(False), torch.randn(32 * WIDTH, WIDTH)
        weight = teacher.blocks[0][0].weight

        def loss(model, batch):
            own, weight.data = weight.data, average
            targets = teacher(batch)
            weight.data = own
            return F.mse_loss(model(batch), targets)

        return Encoder(), loss, weight

    assert assert_trains_as_plain(make, **options).runtime.rehearsals.seconds > 0


def test_a_profile_does_not_move_a_teacher():
    model, loss, teacher = with_momentum(through_data, is_outside=True)
    before = copy.deepcopy(teacher)
    wavelet.profile(model, loss, batch_of(0)[:4], waves=(1,))
    torch.testing.assert_close(teacher, before, rtol=0, atol=0)


def test_a_large_bank_and_a_free_tensor_are_written_once():
    def make():
        model, center = Encoder(), torch.zeros(WIDTH)
        model.bank = torch.zeros(2 * MIB // WIDTH, WIDTH)

        def loss(model, batch):
            features = model(batch)
            value = contrast(features - center, features + model.bank[: len(batch)])
            center.lerp_(features.detach().mean(0), 0.5)
            model.bank[: len(batch)] += features.detach()
            return value

        return model, loss, center, model.bank

    assert_trains_as_plain(make, budget=AMPLE)


class Moving(nn.Module):
    """Moves a weight of its own in each forward."""

    def __init__(self):
        super().__init__()
        self.layers, self.shift = block(16 * WIDTH), nn.Parameter(torch.zeros(WIDTH), requires_grad=False)

    def forward(self, inputs):
        self.shift.data.add_(0.1)
        return self.layers(inputs + self.shift)


def with_a_moving_block():
    model = Encoder()
    model.blocks = nn.ModuleList([Moving(), *(block(16 * WIDTH) for _ in range(5))])
    return model, lambda model, batch: contrast(*model(batch).chunk(2))


def test_a_block_that_writes_to_its_weights_is_not_recomputed():
    engine = assert_trains_as_plain(with_a_moving_block, budget=2 * MIB, microbatches=1)
    assert "blocks recomputed" in engine.schedule.reason


def test_a_compiled_forward_writes_to_its_weights_once():
    def make():
        model, loss = with_a_moving_block()
        model.compile(backend="eager")
        return model, loss

    assert_trains_as_plain(make, budget=AMPLE)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_new_path_does_not_repeat_a_write(is_resumed):
    def make():
        model, loss, _ = with_momentum(through_data)
        model["late"] = block()
        return model, lambda model, batch: loss(model, batch) + (model["late"](batch).mean() if is_late else 0)

    (model, loss), (plain, plain_loss), is_late = seeded(make), seeded(make), False
    plain_loss(plain, batch_of(0))
    with (
        wavelet.Wavelet(model, None, loss, budget=AMPLE) as first,
        wavelet.Wavelet(model, None, loss, budget=AMPLE) as new,
    ):
        first.backward(batch_of(0))
        new.load_state_dict(first.state_dict())
        is_late = True
        (new if is_resumed else first).backward(batch_of(1))
    plain_loss(plain, batch_of(1))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def leaving(note, read, **options):
    """A model whose forward gives ``note`` an object outside it, from which the loss takes what ``read`` returns."""
    left = SimpleNamespace(value=torch.zeros(WIDTH), values=[])

    def loss(model, batch):
        features = model(batch)
        return contrast(*(features - read(left, features)).chunk(2))

    return Encoder(lambda features: note(left, features), **options), loss


def keep_mean(left, features):
    left.value = features.mean(0)


def take_mean(left, _):
    return left.value


def take_mean_of_all(left, features):
    """Like a loss with a mask that was made for the batch size, this fails on fewer samples."""
    return left.value.expand(SAMPLES, WIDTH)


def take_mean_in_the_gradient(left, features):
    return (features - features.detach()) * left.value


def take_mean_late(left, features):
    return left.value * (len(features) > SAMPLES // 2)


@pytest.mark.parametrize("read", [take_mean, take_mean_of_all, take_mean_in_the_gradient, take_mean_late])
def test_what_a_forward_leaves_for_the_loss_is_the_whole_batchs(read):
    engine = assert_trains_as_plain(lambda: leaving(keep_mean, read), budget=TIGHT)
    assert inside(engine) == [""]
    assert engine.schedule.microbatches > 1


def test_a_first_pass_on_the_whole_batch_stays_within_the_budget(peak):  # noqa: F811
    model, loss = leaving(keep_mean, take_mean)
    with wavelet.Wavelet(model, None, loss, budget=TIGHT) as engine:
        for step in range(2):
            engine.backward(batch_of(step))
    assert inside(engine) == [""]
    assert peak() <= TIGHT + 3 * sum(each.nbytes for each in model.parameters())


def test_a_list_that_a_second_pass_would_fill_again_leaves_the_microbatches_to_the_blocks():
    def take_all(left, _):
        values, left.values = left.values, []
        return sum(values)

    def note(left, features):
        left.values.append(features.mean(0))

    engine = assert_trains_as_plain(lambda: leaving(note, take_all), budget=TIGHT)
    assert inside(engine) == BLOCKS


def test_dropout_leaves_the_microbatches_to_the_blocks():
    """Microbatches could not repeat the masks of a first pass on the whole batch."""
    engine = assert_trains_as_plain(
        lambda: leaving(keep_mean, take_mean, dropout=0.5), budget=TIGHT, fast_dropout=False
    )
    assert inside(engine) == BLOCKS


def test_a_flag_that_the_loss_changes_before_the_backward_is_noticed():
    """Any microbatches would be recomputed with the later flag, so only the plain loop shows the difference."""

    def make():
        flag = SimpleNamespace(factor=1)

        class Reversing(Encoder):
            def forward(self, inputs):
                features = super().forward(inputs)
                return features.detach() + flag.factor * (features - features.detach())

        def loss(model, batch):
            flag.factor = -1
            features = model(batch)
            flag.factor = 1
            return contrast(*features.chunk(2))

        return Reversing(), loss

    assert inside(assert_trains_as_plain(make, budget=TIGHT)) == BLOCKS


def test_only_the_tower_that_leaves_something_gets_the_whole_batch():
    def make():
        left = SimpleNamespace()
        towers = nn.ModuleList([Encoder(), Encoder(lambda features: keep_mean(left, features))])
        return towers, lambda model, batch: contrast(model[0](batch), model[1](batch) - left.value)

    state = assert_trains_as_plain(make, budget=TIGHT).runtime.runner.planner.inside.state_dict()
    assert [history["unsplit_first"] for history in state["modules"].values()] == [["1"]]


def test_a_resumed_run_keeps_the_first_pass_on_the_whole_batch():
    (model, loss), (plain, plain_loss) = (seeded(lambda: leaving(keep_mean, take_mean)) for _ in range(2))
    with wavelet.Wavelet(model, None, loss, budget=TIGHT) as engine:
        engine.backward(batch_of(0))
        model.zero_grad()
        state = engine.state_dict()
    with wavelet.Wavelet(model, None, loss, budget=TIGHT) as engine:
        engine.load_state_dict(state)
        engine.backward(batch_of(1))
    plain_loss(plain, batch_of(1)).backward()
    assert_close(gradients(model), gradients(plain), 1e-4)
    assert inside(engine) == [""]


@pytest.mark.parametrize("cause", ["permutation", "counter"])
def test_a_loss_that_varies_by_itself_keeps_its_microbatches(cause):
    calls = itertools.count()

    def loss(model, batch):
        left, right = model(batch).chunk(2)
        if cause == "counter":
            return contrast(left, right) * (1 + next(calls) / 10)
        return contrast(left, right[torch.randperm(len(right))])

    with wavelet.Wavelet(Encoder(dropout=0.1), None, loss, budget=TIGHT) as engine:
        engine.backward(batch_of(0))
    assert inside(engine) == [""]
