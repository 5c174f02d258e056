"""An attempt that fails is undone: module state, errors and budgets."""

import copy
import warnings
import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.optimizations.microbatches.test_every_batch import boxes, run_all
from tests.support.logs import Log
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, next_token, pooled, texts


class Centre(nn.Module):
    """Keeps a running mean in one of several ways, once it is on."""

    def __init__(self, how):
        super().__init__()
        self.how, self.is_on = how, False
        if how == "attribute":
            self.mean = torch.zeros(WORDS)
        else:
            self.register_buffer("mean", torch.zeros(WORDS))

    def forward(self, scores):
        centred, mean = scores - self.mean, 0.9 * self.mean + 0.1 * scores.detach().mean(0)
        if self.is_on and self.how in ("attribute", "replaced"):
            self.mean = mean
        elif self.is_on:
            (self.mean.data if self.how == "data" else self.mean).copy_(mean)
        return centred


@pytest.mark.parametrize("how", ["attribute", "replaced", "in place", "data"])
@pytest.mark.parametrize("is_inside", [True, False])
@pytest.mark.parametrize(("start", "options"), [(0, {}), (1, {}), (0, {"budget": "1GiB"})])
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first",
    cases=["1-options1-True-data", "1-options1-True-in place"],
)
def test_state_is_left_as_the_plain_loop_leaves_it(how, is_inside, start, options):
    def make():
        model, centre = Text(depth=1), Centre(how)
        if is_inside:
            model.centre = centre
        return model, centre, lambda model, batch: F.cross_entropy(centre(pooled(model, batch)), batch["classes"])

    (plain, wanted, plain_loss), (model, found, loss) = make(), make()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in range(3):
            wanted.is_on = found.is_on = seed >= start
            plain_loss(plain, texts(seed)).backward()
            engine.backward(texts(seed))
            assert (engine.schedule.microbatches > 1) == (seed < start)
            torch.testing.assert_close(found.mean, wanted.mean)
    assert_close(gradients(model), gradients(plain))


@pytest.mark.without_audits("the verification must notice it, and an audit would come first")
def test_a_module_that_no_check_has_seen_is_restored_too():
    model, centres = Text(), [Centre("in place"), Centre("in place")]

    hidden = weakref.ref(centres[0])

    def loss(model, batch, centre=hidden):
        scores = pooled(model, batch)
        if centre().is_on:
            centre()(scores)
        return F.cross_entropy(scores, batch["classes"])

    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(texts())
        centres[0].is_on = centres[1].is_on = True
        engine.backward(texts(1))
    loss(model, texts(1), weakref.ref(centres[1]))
    assert "changes 'Centre.mean'" in engine.schedule.reason
    torch.testing.assert_close(centres[0].mean, centres[1].mean)


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.without_audits("the verification must notice it, and an audit would come first", cases=["False", "True"])
def test_a_module_that_is_called_through_a_method_is_restored(is_named):
    """One that the loss names is known from the start, and any other once a check has seen it called."""
    model, found, wanted = Text(), Centre("in place"), Centre("in place")
    held = weakref.ref(found)

    def named(model, batch):
        return (
            F.cross_entropy(found.forward(pooled(model, batch)), batch["classes"])
            if found.is_on
            else classify(model, batch)
        )

    def hidden(model, batch):
        return F.cross_entropy(held().forward(pooled(model, batch)), batch["classes"])

    with wavelet.Wavelet(model, None, named if is_named else hidden) as engine:
        engine.backward(texts())
        assert engine.schedule.microbatches > 1
        found.is_on = wanted.is_on = True
        engine.backward(texts(1))
    wanted(pooled(model, texts(1)))
    torch.testing.assert_close(found.mean, wanted.mean)


def test_a_metric_that_is_updated_only_outside_checks_does_not_keep_batches_whole():
    class Count(nn.Module):
        total = 0

        def forward(self, batch):
            self.total += len(batch["ids"])

    def loss(model, batch):
        if not engine.checking:
            count(batch)
        return classify(model, batch)

    count = Count()
    with wavelet.Wavelet(Text(), None, loss) as engine:
        engine.backward(texts())
    assert (engine.schedule.microbatches, count.total) == (4, 12)


def needs_labels(model, batch):
    assert (batch["labels"] != -100).any(), "no labels"
    return next_token(model, batch)


def partly_labelled(seed):
    batch = texts(seed, 12, longest=40)
    lengths = batch["attention_mask"].sum(1)
    batch["labels"][lengths >= lengths.median()] = -100
    return batch


@pytest.mark.parametrize("options", [{}, {"microbatches": 4}, {"budget": "1GiB"}])
def test_a_split_that_raises_is_repeated_whole(options):
    batches = [texts(0, longest=40), partly_labelled(1), texts(2, longest=40)]
    paths = ["split skipping", "whole", "split skipping"]
    _, second, _ = run_all(Text(), needs_labels, batches, paths, **options)
    assert "a microbatch raised AssertionError (no labels" in second.reason


def test_a_split_that_raises_is_repeated_whole_under_an_asynchronous_rule():
    found = []
    for count in (None, 4):
        model = Text()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with wavelet.Wavelet(model, optimizer, needs_labels, update="delayed", microbatches=count) as engine:
            engine.step(texts(0, longest=40))
            engine.step(partly_labelled(1))
        found.append(list(model.parameters()))
    assert "a microbatch raised" in engine.schedule.reason
    assert_close(*found)


@pytest.mark.parametrize("where", ["forward", "backward"])
@pytest.mark.parametrize("error", [KeyError("mine"), KeyboardInterrupt(), MemoryError()])
def test_only_interrupts_and_failed_allocations_are_not_repeated(where, error):
    def fail(*_):
        raise error

    def loss(model, batch):
        value = classify(model, batch)
        if len(batch["ids"]) < 12 and not engine.checking:
            value.register_hook(fail) if where == "backward" else fail()
        return value

    model, plain = Text(dropout=0.2), Text(dropout=0.2)
    with wavelet.Wavelet(model, None, loss) as engine:
        if not isinstance(error, KeyError):
            with pytest.raises(type(error)):
                engine.backward(texts())
            assert not any(each.grad is not None for each in model.parameters())
            return
        torch.manual_seed(1)
        engine.backward(texts())
    torch.manual_seed(1)
    classify(plain, texts()).backward()
    assert_close(gradients(model), gradients(plain))


def test_batches_that_keep_failing_are_tried_less_often():
    attempts = Log()

    def loss(model, batch):
        if len(batch["ids"]) < 12 and not engine.checking:
            attempts.append(None)
            raise KeyError("mine")
        return classify(model, batch)

    with wavelet.Wavelet(Text(depth=1), None, loss) as engine:
        for _ in range(40):
            engine.backward(texts())
    assert len(attempts) == 7  # batches 0, 1, 2, 4, 8, 16 and 32


@pytest.mark.parametrize("budget", ["2.4MiB", "8MiB"])
def test_a_batch_that_must_stay_whole_under_a_budget_runs_inside_modules_or_raises_before_any_update(budget):
    """The smaller budget has room only for single samples, in which a count of zero boxes is clamped to one.

    One sample needs 2.1 MiB on torch 2.14. With less, the error would name that cause, and not the whole batch.
    """

    def loss(model, batch):
        return classify(model, batch) + (boxes(model, batch) if is_on else 0)

    model, is_on = Text(), False
    optimizer, batch = torch.optim.SGD(model.parameters(), lr=0.1), texts(0, 256, longest=100)
    with warnings.catch_warnings(), wavelet.Wavelet(model, optimizer, loss, budget=budget, skip=False) as engine:
        warnings.simplefilter("ignore", wavelet.BudgetWarning)
        engine.step(batch)
        before, is_on = copy.deepcopy(list(model.parameters())), True
        if budget == "8MiB":
            assert_plain(engine, model, loss, batch, path="inside")
            assert engine.schedule.name == "inside modules"
        else:
            with pytest.raises(wavelet.BudgetError, match="stays whole because"):
                engine.step(batch)
        assert_close(list(model.parameters()), before, 0)
