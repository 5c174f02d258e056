"""Losses that draw their dropout masks twice, from a saved random state, get the plain loop's masks and gradient."""

import pytest
import torch
from torch import get_rng_state
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import Text, assert_close, classify, gradients, pooled, texts
from wavelet._utils._torch.replays import noticing_replays

WAYS = {
    "default": {},
    "whole and skipping": {"microbatches": 1, "skip": True},
    "only the fast dropout": {"microbatches": 1, "fast_dropout": True},
    "microbatches without skipping": {"skip": False},
}


def in_batch(features):
    features = F.normalize(features)
    return F.cross_entropy(5 * features[::2] @ features[1::2].T, torch.arange(len(features) // 2))


def first_pass(model, batch):
    state = get_rng_state()
    with torch.no_grad():
        return state, pooled(model, batch)


def second_pass(model, batch, state):
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.set_rng_state(state)
        return pooled(model, batch)


def cached(model, batch):
    """As sentence-transformers' cached losses: a hook on the loss makes the second pass."""
    state, features = first_pass(model, batch)
    (loss := in_batch(features.requires_grad_())).backward()
    loss = loss.detach().requires_grad_()
    loss.register_hook(lambda scale: second_pass(model, batch, state).backward(scale * features.grad))
    return loss


def cached_in_a_hook(model, batch):
    state, features = first_pass(model, batch)
    features.requires_grad_().register_hook(lambda gradient: second_pass(model, batch, state).backward(gradient))
    return in_batch(features)


STATE = torch.Generator().manual_seed(7).get_state()


def after_a_pass_in_the_loop(model, batch):
    """It adds up over the samples, so nothing else keeps it whole."""
    return F.cross_entropy(second_pass(model, batch, STATE), batch["classes"])


def seeded(model, batch):
    torch.manual_seed(7)
    return classify(model, batch)


def only_after_other_dropout(model, batch):
    return classify(model, batch) + after_a_pass_in_the_loop(model, batch)


def after_a_backward_of_its_own(model, batch):
    classify(model, batch).backward()
    return after_a_pass_in_the_loop(model, batch)


LOSSES = [cached, cached_in_a_hook, after_a_pass_in_the_loop, seeded, only_after_other_dropout]


def assert_same_masks(engine, model, loss, batches):
    """The gradients of the batches accumulate."""
    torch.manual_seed(1)
    found = [engine.backward(batch).loss for batch in batches]
    ours = gradients(model)
    torch.manual_seed(1)
    for batch, value in zip(batches, found, strict=True):
        (plain := loss(model, batch)).backward()
        assert value == pytest.approx(plain.item(), rel=1e-5)
    assert_close(ours, gradients(model))


@pytest.mark.parametrize("options", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize("loss", [*LOSSES, after_a_backward_of_its_own])
@pytest.mark.without_audits(
    "it cannot be audited, which would turn the fast path off too",
    cases=["after_a_backward_of_its_own-only the fast dropout"],
)
def test_the_masks_are_the_plain_loops(loss, options):
    model = Text(dropout=0.3)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        assert_same_masks(engine, model, loss, [texts(seed) for seed in range(3)])
    assert engine.schedule.microbatches == 1
    assert "fast dropout" not in engine.schedule.rewritten


@pytest.mark.parametrize("loss", [after_a_pass_in_the_loop, only_after_other_dropout])
def test_tokens_are_still_skipped(loss):
    model = Text(dropout=0.3)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_same_masks(engine, model, loss, [texts(seed) for seed in range(2)])
    assert engine.schedule.computed < 0.9
    assert "restores the random state" in engine.schedule.reason


@pytest.mark.parametrize("options", WAYS.values(), ids=WAYS)
def test_a_replay_that_begins_between_two_checks(options):
    model, chosen = Text(dropout=0.3), [classify]

    def loss(model, batch):
        return chosen[-1](model, batch)

    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in range(3):
            engine.backward(texts(seed))
        assert "fast dropout" in engine.schedule.rewritten
        model.zero_grad()
        chosen.append(after_a_pass_in_the_loop)
        assert_same_masks(engine, model, loss, [texts(0)])


@pytest.mark.ci_cases("only_after_other_dropout", "classify")
@pytest.mark.parametrize("replay", [after_a_pass_in_the_loop, only_after_other_dropout, classify])
def test_a_budget_recomputes_blocks_instead_of_splitting_the_replayed_call(replay):
    def loss(model, batch):
        return replay(model, batch).sqrt()

    model, batch = Text(width=32, depth=8, dropout=0.3), texts(size=64, longest=24)
    with wavelet.Wavelet(model, None, loss, budget="12MiB") as engine:
        if replay is classify:
            engine.backward(batch)
        else:
            assert_same_masks(engine, model, loss, [batch])
    assert ("inside" if replay is classify else "blocks recomputed") in engine.schedule.reason


@pytest.mark.parametrize(
    "touch", [get_rng_state, lambda: torch.random.manual_seed(0), lambda: torch.cuda.random.manual_seed(0)]
)
def test_what_counts_as_a_replay(touch):
    noticed, before = [], (torch.random.default_generator, torch.cuda.random._lazy_call)
    with noticing_replays(lambda: noticed.append(None)):
        for reentrant in (True, False):
            checkpoint(F.dropout, torch.ones(4, requires_grad=True), use_reentrant=reentrant).sum().backward()
        assert not noticed
        touch()
    assert noticed
    assert (torch.random.default_generator, torch.cuda.random._lazy_call) == before
