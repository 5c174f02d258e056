"""A batch is divided along its sample dimension, and every sample has the same weight in the update that follows."""

import math
from dataclasses import dataclass

import numpy
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pack_sequence
from transformers import BatchEncoding

import wavelet
from tests.exchange.ranks import run
from tests.support.models import assert_same, batches, loss, trained_weights
from tests.support.oracle import taken_by
from wavelet.batch.samples import Samples
from wavelet.microbatches.merging import joined

from .user_changes import small

pytestmark = pytest.mark.usefixtures("asynchronous_rule")

X, Y = torch.arange(10.0).view(5, 2), torch.arange(5)


@dataclass
class Pair:
    x: torch.Tensor
    names: list


def images(count):
    """As for object detection: images of unlike sizes, and as many boxes as there are."""
    return tuple(torch.zeros(3, 4 + i, 4) for i in range(count)), tuple(
        {"boxes": torch.zeros(i, 4)} for i in range(count)
    )


@pytest.mark.parametrize(
    ("batch", "samples_of"),
    [
        (X, len),
        ((X, Y), lambda part: len(part[0]) * (len(part[0]) == len(part[1]))),
        ([X, Y], lambda part: len(part[1])),
        ({"x": X, "text": list("abcde"), "flag": True, "none": None}, lambda part: len(part["text"])),
        (BatchEncoding({"input_ids": X}), lambda part: len(part["input_ids"])),
        (Pair(X, list("abcde")), lambda part: len(part.names)),
        (((X, X), Y), lambda part: len(part[0][1])),
        ((numpy.zeros((5, 2)), Y), lambda part: len(part[0])),
        (images(5), lambda part: len(part[0]) * (len(part[0]) == len(part[1]))),
        (list("abcde"), len),
        ([[1, 2]] * 5, len),
        (list(zip(X, Y, strict=True)), len),
        ([{"x": torch.zeros(length)} for length in range(5)], len),
    ],
    ids=lambda value: type(value).__name__ if not callable(value) else "",
)
def test_samples_are_found(batch, samples_of):
    parts = Samples().divide(batch, 2)
    assert [part.samples for part in parts] == [3, 2]
    assert [samples_of(part.batch) for part in parts] == [3, 2]
    assert [type(part.batch) for part in parts] == [type(batch)] * 2
    assert Samples().count(batch) == 5


@pytest.mark.parametrize("classes", [[0] * 16 + [1] * 16, [0, 1] * 16], ids=["one after the other", "in turn"])
def test_each_part_has_as_many_of_each_class(classes):
    """Else a prediction would be made from one class alone, and BatchNorm would see no difference."""
    for part in Samples().divide(torch.tensor(classes), 2):
        assert part.batch.bincount().tolist() == [8, 8]


def test_samples_that_belong_together_stay_together():
    """Neighbours, and the two halves of a batch that a loss compares."""
    for part in Samples().divide(torch.arange(32), 2):
        assert torch.equal(part.batch[::2] + 1, part.batch[1::2])
        first, second = part.batch.chunk(2)
        assert torch.equal(first + 16, second)


def test_alternating_batch_structures_are_analysed_separately():
    samples = Samples()
    for batch in ((X, Y), {"x": X, "targets": [Y, Y]}) * 2:
        first, second = samples.divide(batch, 2)
        assert (first.samples, second.samples) == (3, 2)
    assert [len(targets) for targets in second.batch["targets"]] == [2, 2]


@pytest.mark.parametrize(
    ("batch", "reason"),
    [
        (None, "no samples"),
        ((X, torch.zeros(4)), r"differ in how many samples they have \(5 and 4\)"),
        ((X, 17), "holds a int"),
        ((X, torch.tensor(17.0)), "a number"),
        ((X, object()), "holds a object"),
        ([torch.zeros(5)] * 9, "may be fields or samples"),
        ([{"x": torch.zeros(5)}] * 4, "a list that may hold samples, or fields"),
        (pack_sequence([X, X[:2]]), "PackedSequence"),
        (X.to_sparse(), "not cut by samples"),
        (X.clone().requires_grad_(), "requires a gradient"),
    ],
    ids=["nothing", "unlike", "int", "scalar", "object", "list", "dicts", "packed", "sparse", "trained"],
)
def test_an_indivisible_batch_gets_an_error_with_advice(batch, reason):
    model = small(norm=False)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss) as engine:
        with pytest.raises(ValueError, match=f"cannot be split .*{reason}.* give divide=False and accumulate=2"):
            engine.step(batch)


def test_lists_whose_sizes_happen_to_agree_are_read_like_the_ones_before():
    samples = Samples()
    samples.divide(images(5), 2)
    for count in (1, 2, 3):
        alike = (
            tuple(torch.zeros(3, 4, 4) for _ in range(count)),
            tuple({"boxes": torch.zeros(3, 4)} for _ in range(count)),
        )
        parts = samples.divide(alike, 2)
        assert [part.samples for part in parts] == [count - count // 2, count // 2]
        assert parts[0].batch[0][0].shape == (3, 4, 4)
        with pytest.raises(ValueError, match="may hold samples"):
            Samples().divide(alike, 2)


def test_outputs_are_put_together_again():
    whole = {"x": X, "names": list("abcde"), "mean": torch.tensor(1.0), "count": 3, "kind": "a", "nested": (X, [Y])}
    first, second = [0, 1, 4], [2, 3]
    parts = [{**whole, "x": X[first], "names": list("abe"), "nested": (X[first], [Y[first]])},
             {**whole, "x": X[second], "names": list("cd"), "nested": (X[second], [Y[second]])}]  # fmt: skip
    found = joined(parts, [first, second])
    assert torch.equal(found["x"], X) and torch.equal(found["nested"][1][0], Y)
    assert (found["names"], found["count"], found["kind"]) == (list("abcde"), [3, 3], "a")
    assert found["mean"].tolist() == [1.0, 1.0]


def test_outputs_of_different_lengths_are_not_concatenated():
    assert [len(part) for part in joined([torch.zeros(3, 7), torch.zeros(3, 5)], [[0, 1, 4], [2, 3, 5]])] == [3, 3]


# In the engine.


def masked(model, batch):
    """A mean over the targets that are there."""
    x, y = batch
    return {"loss": cross_entropy(model(x), y), "weight": (y != -100).sum()}


def uneven():
    """Of 7 samples the first wave has 4, of which 3 are padding."""
    x, y = batches(1, size=7)[0]
    y[:3] = -100
    return x, y


def first_update(loss_function, batch, *, model=None, **options):
    """What one update makes of a model, whose waves all begin at the same weights."""
    model = model or small(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.5), loss_function, **options) as engine:
        value = engine.step(batch).loss
    return value, trained_weights(model)


class Names(list):
    """A custom container, as many loaders have."""

    def __init__(self, names, language):
        super().__init__(names)
        self.language = language


def test_some_samples_of_lists_of_any_kind():
    x, _ = batches(1, size=64)[0]
    names = Names(map(str, range(64)), "en")
    some = wavelet.batch.samples.Samples().some(
        {"x": x, "names": names, "pairs": tuple(zip(names, names, strict=True))}, 32
    )
    assert some.samples == len(some.batch["x"]) == len(some.batch["names"]) == len(some.batch["pairs"]) == 30
    assert torch.equal(some.batch["x"], x[[int(name) for name in some.batch["names"]]])


@pytest.mark.parametrize("waves", [2, 3])
@pytest.mark.parametrize("update", ["predicted", "synchronous"])
def test_every_sample_counts_alike(update, waves):
    for loss_function, batch in ((loss, batches(1, size=7)[0]), (masked, uneven())):
        value, weights = first_update(loss_function, batch, waves=waves, update=update)
        expected, right = first_update(loss_function, batch, waves=1)
        assert value == pytest.approx(expected)
        torch.testing.assert_close(weights, right)


def on_two_ranks(rank, size):
    x, y = uneven()
    mine = slice(0, 5) if rank == 0 else slice(5, 7)
    return first_update(masked, (x[mine], y[mine]), waves=2)[1]


@pytest.mark.distributed
def test_every_token_counts_alike_over_ranks_too():
    first, second = run(on_two_ranks, 2)
    assert_same(first, second)
    torch.testing.assert_close(first, first_update(masked, uneven(), waves=1)[1])


def padded(rank, left_out):
    """As many samples for each rank, of which the second has little to learn from."""
    x, y = batches(2, size=8)[rank]
    if rank:
        y[left_out] = -100
    return x, y


def train_padded(rank, size, left_out):
    return first_update(of_tokens, padded(rank, left_out))[1]


@pytest.mark.distributed
@pytest.mark.parametrize("left_out", [slice(3), slice(4), slice(4, 8)], ids=["most of a part", "the first", "the last"])
def test_a_rank_with_padding_counts_by_its_targets(left_out):
    """As in one process with the joined batch."""
    first, second = run(train_padded, 2, left_out)
    assert_same(first, second)
    model = small(dropout=0.0, norm=False)
    joined = tuple(map(torch.cat, zip(padded(0, left_out), padded(1, left_out), strict=True)))
    of_tokens(model, joined).backward()
    torch.optim.SGD(model.parameters(), lr=0.5).step()
    torch.testing.assert_close(first, trained_weights(model))


def test_a_batch_with_padding_counts_as_much_as_others_of_its_update():
    """Its halves count by their samples there: as in a loop that accumulates them."""
    *whole, last = [padded(0, None), padded(0, None), padded(1, slice(3))]
    model = small(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.5), of_tokens, accumulate=3) as engine:
        for batch in (*whole, last):
            engine.step(batch)
    plain = small(dropout=0.0, norm=False)
    halves = (of_tokens(plain, [tensor[half] for tensor in last]) for half in taken_by(2, 8))
    ((sum(of_tokens(plain, batch) for batch in whole) + sum(halves) / 2) / 3).backward()
    torch.optim.SGD(plain.parameters(), lr=0.5).step()
    torch.testing.assert_close(trained_weights(model), trained_weights(plain))


def test_a_batch_without_any_target_makes_an_update_as_in_the_plain_loop():
    """Momentum and weight decay go on."""
    found = []
    for waves in (1, 2):
        model = small(dropout=0.0, norm=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
        with wavelet.Wavelet(model, optimizer, of_tokens, waves=waves, update="synchronous") as engine:
            for number, (x, y) in enumerate(batches(5, size=8)):
                loss_there = engine.step((x, torch.full_like(y, -100) if number == 2 else y)).loss
                assert math.isnan(loss_there) == (number == 2)
        found.append(trained_weights(model))
    torch.testing.assert_close(*found)


def test_a_part_without_anything_to_learn_from_is_left_out():
    """Its own mean would be nan."""
    x, y = batches(1, size=8)[0]
    y[4:] = -100
    value, weights = first_update(masked, (x, y), waves=2)
    expected, right = first_update(loss, (x[:4], y[:4]), waves=1)
    assert value == pytest.approx(expected)
    torch.testing.assert_close(weights, right)


@pytest.mark.parametrize("weight", [-1, float("nan"), torch.ones(2)])
def test_an_invalid_weight_is_refused(weight):
    with pytest.raises(ValueError, match="gave weight="):
        first_update(lambda model, batch: {"loss": loss(model, batch), "weight": weight}, batches(1)[0])


def test_a_weight_where_all_batches_count_alike():
    with pytest.raises(ValueError, match="the loss returned a weight"):
        first_update(masked, batches(1)[0], update="neighbour")


def test_batches_of_few_samples():
    """BatchNorm refuses a single one, so a part has two; without it one wave may have nothing."""
    for model, sizes in ((small(), (2, 3, 5)), (small(norm=False), (1, 2))):
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss) as engine:
            assert all(engine.step(batches(1, size=size)[0]).loss > 0 for size in sizes * 3)


def test_an_error_in_a_later_part_leaves_a_round_that_goes_on():
    """The samples before it have been trained on; all that follows is in order."""
    model, data = nn.Embedding(4, 4), torch.tensor([0, 1, 2, 3])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).square().mean()) as engine:
        for number in range(4):
            with pytest.raises(IndexError):
                engine.step(torch.tensor([0, 1, 2, 9]))
            assert engine.step(data).number == number


def test_divide_false_needs_batches_for_all_waves():
    model = small()
    with pytest.raises(ValueError, match="give accumulate=3, or waves=1"):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss, waves=3, divide=False)


@pytest.mark.parametrize("scaler", [None, lambda: torch.amp.GradScaler("cpu")])
def test_gradients_that_a_loss_leaves_count_as_those_of_its_value(scaler):
    """A backward of its own frees the first task's graph at once."""

    def two_tasks(model, x):
        model[0](x).mean().backward()
        return model[1](x).mean()

    model = nn.ModuleList([nn.Linear(4, 1), nn.Linear(4, 1)])
    before = trained_weights(model)
    options = {"grad_scaler": scaler()} if scaler else {}
    _, after = first_update(two_tasks, torch.ones(3, 4), model=model, **options)
    for old, new in zip(before, after, strict=True):
        torch.testing.assert_close(old - new, torch.full_like(old, 0.5))


def of_tokens(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


@pytest.mark.parametrize("size", [6, 7, 8])
def test_outputs_by_class_are_never_taken_for_those_of_samples(size):
    """Of 4 classes, whatever the size of the parts."""

    def counting(model, batch):
        logits = model(batch[0])
        counts = torch.bincount(batch[1], minlength=4)
        return {"loss": cross_entropy(logits, batch[1]), "logits": logits, "counts": counts}

    model = small()
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), counting) as engine:
        outputs = engine.step(batches(1, size=size)[0]).outputs
    assert outputs["logits"].shape == (size, 4)
    assert outputs["counts"].sum(1).tolist() == [size - size // 2, size // 2]
