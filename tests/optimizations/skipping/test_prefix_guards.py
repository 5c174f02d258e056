"""A prefix that samples share is computed once only while they have the same activations and gradients for it."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.padding import padding_of
from tests.support.texts import WORDS, assert_plain, texts
from wavelet.optimizations.ledger import PREFIXES

from .test_skipping import WHOLE
from .test_skipping_together import Scaled, answers

SAMPLES, PROMPT = 8, 6
"""The samples of `answers`, and the tokens that two of them share."""
WIDTH = 4


class Causal(nn.Module):
    """Each token sees those before it. ``change`` gets the activations between the two linear layers."""

    def __init__(self, change):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, WIDTH)
        self.first = nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, WORDS)
        self.gate = nn.Parameter(torch.zeros(()))
        self.change = change

    def forward(self, ids, flags):
        states = self.first(self.words(ids)).cumsum(1)
        return self.head(self.change(states, flags, self.gate))


def loss(model, batch):
    scores = model(batch["input_ids"], batch["flags"])
    return F.cross_entropy(scores.view(-1, WORDS), batch["labels"].flatten())


def flagged(sample=None):
    """A batch with shared prefixes, in which one sample or none has a flag."""
    return {**answers(), "flags": (torch.arange(SAMPLES) == (-1 if sample is None else sample)).view(-1, 1, 1)}


def refusal_of(engine):
    (verdict,) = engine.runtime.chooser.fast_paths.verdicts.values()
    return verdict.refused[PREFIXES].text


def looking_ahead(states, flags, gate):
    """Every token sees the first one after the prompt."""
    return states + states[:, PROMPT, None] * float(flags.any())


def attending_ahead(states, flags, gate):
    """The same through attention, which leaves the tokens' places known, so that only the values show it."""
    places = torch.arange(states.size(1))
    last_seen = places.clamp(min=PROMPT * int(flags.any()))
    heads = states[:, None]
    return F.scaled_dot_product_attention(heads, heads, heads, attn_mask=places <= last_seen[:, None])[:, 0]


def hooked(states, flags, gate):
    if flags.any():
        states.register_hook(lambda gradient: gradient * (1 + flags))
    return states


def written_through_a_view(states, flags, gate):
    states[int(flags.long().argmax())].add_(gate * flags.any())
    return states


def written_with_an_older_view(states, flags, gate):
    view = states[:]
    states.add_(gate * flags)
    return view


def taken_apart(states, flags, gate):
    """Only the second half of the samples has a gradient."""
    first, second = states.chunk(2)
    return torch.cat([first.detach() if flags.any() else first, second])


def with_an_unshared_operand(states, flags, gate):
    return states + torch.where(flags, states.detach(), states)


def with_a_trained_operand(states, flags, gate):
    return states + gate * flags


CHANGES = {
    "different activations": attending_ahead,
    "a later token": looking_ahead,
    "gradient hook": hooked,
    "constant for each sample": lambda states, flags, gate: torch.where(flags, states.detach(), states),
    "trained operand for each sample": with_a_trained_operand,
    "unshared operand": with_an_unshared_operand,
    "some of the samples": taken_apart,
    "some of the samples in a sum": lambda states, flags, gate: states + taken_apart(states, flags, gate),
    "custom function": lambda states, flags, gate: Scaled.apply(states, 1 + flags),
    "write through a view": written_through_a_view,
    "write behind a view": written_with_an_older_view,
}


@pytest.mark.parametrize("case", CHANGES)
@pytest.mark.without_audits("the verification must notice it, and an audit would come first", cases=["gradient hook"])
def test_samples_that_begin_to_differ_get_their_own_gradient(case):
    model = Causal(CHANGES[case])
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for sample in (None, 2, 6):
            assert_plain(engine, model, loss, flagged(sample), path="whole skipping")


def test_without_such_a_difference_the_prefix_is_shared():
    model = Causal(lambda states, flags, gate: states)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, flagged(), path="whole skipping")
    assert PREFIXES in engine.schedule.rewritten


DROPOUTS = {
    "layer": lambda states, flags, gate: F.dropout(F.linear(states, torch.eye(WIDTH)), 0.5),
    "attention": lambda states, flags, gate: F.scaled_dot_product_attention(*[states] * 3, None, 0.5, True),
}


@pytest.mark.parametrize("case", DROPOUTS)
def test_each_sample_draws_its_own_dropout_mask(case):
    with wavelet.Wavelet(Causal(DROPOUTS[case]), None, loss, **WHOLE) as engine:
        engine.backward(flagged())
    assert PREFIXES not in engine.schedule.rewritten
    assert refusal_of(engine) == "the model has dropout"


def test_a_prefix_that_no_check_has_seen_is_not_shared():
    """The loss adds it, so the check does not know to look for it."""

    def with_a_prompt(model, batch):
        prompt = torch.arange(1, PROMPT + 1).expand(len(batch["ids"]), -1)
        scores = model(torch.cat([prompt, batch["ids"]], 1), None)
        return F.cross_entropy(scores.view(-1, WORDS), F.pad(batch["labels"], (PROMPT, 0), value=1).flatten())

    model, batch = Causal(lambda states, flags, gate: states), texts()
    batch["ids"][:, 0] = torch.arange(1, len(batch["ids"]) + 1)
    with wavelet.Wavelet(model, None, with_a_prompt, **WHOLE) as engine:
        assert_plain(engine, model, with_a_prompt, batch, path="whole skipping")
    assert PREFIXES not in engine.schedule.rewritten


def test_equal_tokens_after_a_difference_are_no_prefix():
    ids = torch.tensor([[2, 3, 4, 5], [2, 6, 4, 5]])
    assert padding_of({"ids": ids}).layout_of(ids, WORDS, min_shared=0).shared.tolist() == [4]
