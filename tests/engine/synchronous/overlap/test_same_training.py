"""Batches that overlap train as the accumulated plain loop does."""

import copy
from unittest import mock

import pytest
import torch
from torch import nn

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, gradients, next_token, texts
from wavelet.batch import cost

from .cases import (
    OVERLAPPING,
    assert_same_buffers,
    classify,
    cnn,
    compare,
    contrast,
    images,
    overlaps,
    schedules_of_steps,
    update_of,
)

UPDATES = [update_of(number) for number in range(3)]


@pytest.mark.parametrize("loss", [classify, contrast])
def test_batch_norm_and_dropout(loss):
    schedules = compare(cnn(dropout=0.3), lambda: loss, UPDATES)
    assert overlaps(schedules) == [[1, 1, 2, 2], [4] * 4, [4] * 4]
    assert "tick-tock over 4 batches (whole batches, 2 waves)" in str(schedules[-1][-1])


@pytest.mark.parametrize("frozen", [False, True])
def test_with_skipping_and_tied_embeddings(frozen):
    model = Text()
    if frozen:
        model.requires_grad_(False).layers[0].norm.requires_grad_(True)
    updates = [update_of(number, 3, texts) for number in range(3)]
    schedules = compare(model, lambda: next_token, updates, microbatches=1, skip=True)
    assert overlaps(schedules)[1:] == [[3] * 3] * 2
    assert all(schedule.computed < 1 for schedule in schedules[-1])


def test_a_gradient_penalty():
    def penalized(model, batch):
        inputs = batch["images"].clone().requires_grad_()
        loss = classify(model, batch | {"images": inputs})
        return loss + torch.autograd.grad(loss, inputs, create_graph=True)[0].square().sum()

    assert overlaps(compare(cnn(), lambda: penalized, UPDATES))[-1] == [4] * 4


def test_steps_weigh_clip_and_update_as_single_steps_do():
    """The call begins and ends inside an update, and one batch counts for nothing."""

    def weighted(model, batch):
        return {"loss": classify(model, batch), "weight": int(batch["classes"].sum()) % 4}

    batches = [images(seed, size=4 + seed % 3) for seed in range(13)]
    assert any(weighted(cnn(), batch)["weight"] == 0 for batch in batches[4:])
    results = []
    for options in ({"waves": 1}, OVERLAPPING):
        model = cnn()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        settings = {"accumulate": 5, "clip_grad_norm": 0.1, "scheduler": scheduler}
        with wavelet.Wavelet(model, optimizer, weighted, **settings, **options) as engine:
            schedules = schedules_of_steps(engine)
            steps = [engine.step(batches[0]), *engine.step_many(batches[1:7]), *engine.step_many(tuple(batches[7:]))]
        results.append((model, steps, [schedule.batches for schedule in schedules.values()]))
    (reference, wanted, alone), (model, found, together) = results
    assert alone == [1] * 13
    assert together == [1, 1, 3, 3, 3, 2, 2, 3, 3, 3, 3, 3, 3]
    assert [step.number for step in found] == list(range(13))
    norms = [[step.grad_norm or 0.0 for step in steps] for steps in (found, wanted)]
    assert norms[0] == pytest.approx(norms[1], rel=1e-4)
    assert_close(list(model.parameters()), list(reference.parameters()))
    assert_same_buffers(model, reference)


class Augmented(torch.utils.data.Dataset):
    """Draws from the generator that dropout draws from."""

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return {"images": torch.randn(3, 8, 8), "classes": index % 5}


@pytest.mark.parametrize("call", ["step_many", "backward_many"])
def test_a_loader_draws_the_numbers_of_the_plain_loop(call):
    loader = torch.utils.data.DataLoader(Augmented(), batch_size=6, shuffle=True)
    model, reference = cnn(dropout=0.3), cnn(dropout=0.3)
    optimizer, plain_optimizer = (torch.optim.SGD(side.parameters(), lr=0.1) for side in (model, reference))
    torch.manual_seed(1)
    for _ in range(2):
        for batch in loader:
            (classify(reference, batch) / 4).backward()
        plain_optimizer.step()
        plain_optimizer.zero_grad()
    random_state = torch.get_rng_state()

    torch.manual_seed(1)
    accumulate = 4 if call == "step_many" else 1
    with wavelet.Wavelet(model, optimizer, classify, accumulate=accumulate, **OVERLAPPING) as engine:
        for _ in range(2):
            if call == "step_many":
                engine.step_many(loader)
            else:
                engine.backward_many(loader, scale=[1 / 4] * 4)
                optimizer.step()
                optimizer.zero_grad()
        assert "they come from an iterator" in engine.schedule.reason
    assert torch.equal(torch.get_rng_state(), random_state)
    assert_close(list(model.parameters()), list(reference.parameters()))


def test_earlier_gradients_outputs_and_tensors_outside_the_model():
    def run(backward):
        model, temperature = cnn(), torch.ones((), requires_grad=True)

        def loss(model, batch):
            logits = model(batch["images"]) * temperature
            return {"loss": nn.functional.cross_entropy(logits, batch["classes"]), "logits": logits}

        logits = backward(model, loss)
        return [*gradients(model), temperature.grad, *logits]

    def plainly(model, loss):
        logits = []
        for batches in UPDATES:
            for scale, batch in enumerate(batches, start=1):
                result = loss(model, batch)
                (scale * result["loss"]).backward()
                logits.append(result["logits"])
        return logits

    def overlapped(model, loss):
        with wavelet.Wavelet(model, None, loss, **OVERLAPPING) as engine:
            steps = [step for batches in UPDATES for step in engine.backward_many(batches, scale=[1, 2, 3, 4])]
            assert engine.schedule.batches == 4
        return [step.outputs["logits"] for step in steps]

    assert_close(run(overlapped), run(plainly))


def test_an_ordinary_batch_calls_the_loss_once():
    log = Log()

    def logged(model, batch):
        log.append(int(batch["classes"].sum()))
        return classify(model, batch)

    with wavelet.Wavelet(cnn(), None, logged, microbatches=1) as engine:
        engine.backward_many(UPDATES[0])
        log.clear()
        engine.backward_many(UPDATES[1])
        assert engine.schedule.batches == 4
    assert list(log) == [int(batch["classes"].sum()) for batch in UPDATES[1]]


def test_a_resumed_run_has_the_same_bits():
    def make():
        model = cnn(dropout=0.3)
        return model, wavelet.Wavelet(
            model, torch.optim.Adam(model.parameters()), classify, accumulate=4, microbatches=1
        )

    model, engine = make()
    with engine:
        engine.step_many([*UPDATES[0], *UPDATES[1]])
        state = engine.state_dict()
        engine.step_many(UPDATES[2])
    resumed, engine = make()
    with engine:
        engine.load_state_dict(state)
        engine.step_many(UPDATES[2])
        assert engine.schedule.batches == 4
    assert all(map(torch.equal, model.state_dict().values(), resumed.state_dict().values(), strict=True))


def test_batches_of_another_kind_overlap_too():
    mixed = [*UPDATES[1][:2], *(batch | {"unused": torch.zeros(6)} for batch in UPDATES[2][:3])]
    assert overlaps(compare(cnn(), lambda: classify, [UPDATES[0], mixed]))[-1] == [5] * 5


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"waves": 1}, "only one wave"),
        ({"budget": "1GiB"}, "a budget plans"),
    ],
)
def test_options_that_run_batches_one_by_one(options, reason):
    schedules = compare(cnn(), lambda: classify, UPDATES[:2], **options)
    assert overlaps(schedules) == [[1] * 4] * 2
    assert reason in schedules[-1][-1].reason


def test_a_small_model_does_not_overlap():
    with mock.patch.object(cost, "MIN_WORK", 1.5e6):
        schedules = compare(cnn(), lambda: classify, UPDATES[:2], microbatches=None)
    assert "batches do not overlap because they are too small" in schedules[-1][-1].reason


@pytest.mark.parametrize(("options", "overlap"), [({"microbatches": None}, 1), ({"microbatches": 1}, 4)])
def test_a_large_convolutional_network_overlaps_only_on_request(options, overlap):
    with mock.patch.object(cost, "MIN_WORK", 10):
        schedules = compare(cnn(), lambda: classify, UPDATES[:2], **options)
    assert overlaps(schedules)[-1] == [overlap] * 4
    assert ("frees its memory too late" in schedules[-1][-1].reason) == (overlap == 1)


def test_an_asynchronous_rule_takes_the_batches_in_turn():
    models = [cnn(), cnn()]
    for model in models:
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.1), classify, update="neighbour") as engine:
            steps = engine.step_many(UPDATES[0]) if model is models[0] else list(map(engine.step, UPDATES[0]))
        assert [step.number for step in steps] == [0, 1, 2, 3]
    assert all(map(torch.equal, *(model.parameters() for model in models), strict=True))


def test_mistakes_in_the_call():
    model = cnn()
    before = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, classify) as engine:
        assert engine.backward_many([]) == []
        with pytest.raises(ValueError, match="got one dict: put it into a list"):
            engine.backward_many(images(0))
        with pytest.raises(ValueError, match="4 batches, but 2 factors"):
            engine.backward_many(UPDATES[0], scale=[1, 2])
    assert_same_buffers(model, before)


@pytest.mark.parametrize(("num_factors", "message"), [(2, "at least 3 batches, but 2"), (5, "4 batches, but 5")])
def test_an_iterator_with_the_wrong_number_of_factors(num_factors, message):
    with wavelet.Wavelet(cnn(), None, classify) as engine, pytest.raises(ValueError, match=message):
        engine.backward_many(iter(UPDATES[0]), scale=[1] * num_factors)


def test_a_vector_has_a_factor_for_each_batch():
    model = nn.Linear(1, 1)
    with wavelet.Wavelet(model, None, lambda model, x: model(x).sum()) as engine:
        engine.backward_many([torch.ones(1, 1), torch.full((1, 1), 10.0)], scale=torch.tensor([2.0, 3.0]))
    assert model.weight.grad.item() == 32
