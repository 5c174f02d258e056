"""A frozen layer skips only by the padding of tokens that its input has in their order, whatever the sizes are.

The first batch of each test hides the fault from its audit, and the second has it.
"""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, assert_plain

from .test_skipping import WHOLE

SAMPLES, WIDTH = 6, 8
LENGTHS = 8, 3, 5, 2, 7, 4


class Frozen(nn.Module):
    """Only its head is trained, so no gradient reaches a skipped token."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.queries = nn.Embedding(WORDS, WIDTH), nn.Parameter(torch.randn(WIDTH, WIDTH))
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.requires_grad_(False)
        self.head = nn.Linear(WIDTH, 3)

    def encode(self, text):
        return self.first(self.words(text["ids"]))

    def loss_of(self, states, is_read=None):
        """Run the second layer, and add up its results at the positions that are read."""
        features = self.second(states)
        if is_read is not None:
            features = features * is_read[..., None]
        return F.cross_entropy(self.head(features.sum(1)), torch.arange(len(features)) % 3)


def text(lengths=LENGTHS, width=None):
    generator = torch.Generator().manual_seed(sum(lengths))
    mask = torch.arange(width or max(lengths)) < torch.tensor(lengths)[:, None]
    ids = torch.randint(2, WORDS, mask.shape, generator=generator)
    ids[:, 0] = 2 + torch.arange(len(ids))  # so that no prefix is shared
    return {"ids": ids * mask, "attention_mask": mask.long()}


def assert_both_skip(loss, first, second):
    """No audit may be needed for the second batch, which would cover for the rules."""
    model = Frozen()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for batch in (first, second):
            assert_plain(engine, model, loss, batch, path="whole skipping")
    assert engine.schedule.audit.batch == 0


def weights_of(queries, keys, real):
    return (queries @ keys.mT).masked_fill(~real[:, None], -torch.inf).softmax(-1)


CROSS_ATTENTION = {
    "fused": lambda queries, keys, real: F.scaled_dot_product_attention(queries, keys, keys, real[:, None]),
    "products": lambda queries, keys, real: weights_of(queries, keys, real) @ keys,
    "einsum": lambda queries, keys, real: torch.einsum("bqk,bkf->bqf", weights_of(queries, keys, real), keys),
    "sum": lambda queries, keys, real: (weights_of(queries, keys, real)[..., None] * keys[:, None]).sum(2),
}


@pytest.mark.parametrize("how", CROSS_ATTENTION)
def test_learned_queries_have_no_padding_when_a_text_is_as_long(how):
    def loss(model, batch):
        queries = model.queries.expand(len(batch["ids"]), -1, -1)
        return model.loss_of(CROSS_ATTENTION[how](queries, model.encode(batch), batch["attention_mask"].bool()))

    assert_both_skip(loss, text(width=WIDTH + 2), text())


def test_features_have_no_padding_when_a_text_has_as_many_positions():
    def loss(model, batch):
        states = model.encode(batch) * batch["attention_mask"][..., None]
        return model.loss_of(states.transpose(1, 2) @ states)

    assert_both_skip(loss, text(width=WIDTH + 2), text())


def test_samples_have_no_padding_when_a_text_has_as_many_positions():
    def loss(model, batch):
        return model.loss_of(model.encode(batch).sin().transpose(0, 1), batch["attention_mask"].T)

    assert_both_skip(loss, text(), text((6, 3, 5, 2, 6, 4)))


def rotation(size, by):
    return torch.arange(size).roll(by)


def written(states, by):
    states[:] = states.roll(by, 1)
    return states


def written_through_a_view(states, by):
    states.view(-1, WIDTH).copy_(states.roll(by, 1).view(-1, WIDTH))
    return states


def scattered(states, by):
    return states.masked_scatter(torch.ones(states.shape, dtype=torch.bool), states.roll(by, 1))


def added_by_index(states, by):
    positions = torch.arange(states.shape[:2].numel()).view(len(states), -1).roll(-by, 1).flatten()
    flat = states.flatten(0, 1)
    return torch.zeros_like(flat).index_add_(0, positions, flat).view(states.shape)


class Rolled(torch.autograd.Function):
    """It moves the tokens where no mode can see that."""

    @staticmethod
    def forward(_ctx, states, by):
        with torch._C.DisableTorchFunction():
            return states.roll(by, 1)


def rolled_unseen(states, by):
    return Rolled.apply(states, by)


MOVES = {  # each keeps the shape, and moves nothing for 0
    "roll": lambda states, by: states.roll(by, 1),
    "flip": lambda states, by: states.flip(2 - by),
    "pad": lambda states, by: F.pad(states, (0, 0, by, -by)),
    "samples": lambda states, by: states[rotation(len(states), by)],
    "positions": lambda states, by: states[:, rotation(states.size(1), by)],
    "index_select": lambda states, by: states.index_select(1, rotation(states.size(1), by)),
    "gather": lambda states, by: states.gather(1, rotation(states.size(1), by)[:, None].expand(states.shape)),
    "product": lambda states, by: torch.eye(states.size(1)).roll(by, 0) @ states,
    "write": written,
    "write to a computed tensor": lambda states, by: written(states.sin(), by),
    "write through a view": written_through_a_view,
    "masked_scatter": scattered,
    "index_add": added_by_index,
    "custom function": rolled_unseen,
}


@pytest.mark.parametrize("how", MOVES)
def test_tokens_that_were_moved_do_not_keep_the_padding_of_their_places(how):
    def loss(model, batch):
        by = int(batch["by"][0])
        real = batch["attention_mask"][..., None].expand(-1, -1, WIDTH).float().contiguous()
        return model.loss_of(MOVES[how](model.encode(batch), by), MOVES[how](real, by)[..., 0] != 0)

    assert_both_skip(loss, *({**text(width=WIDTH + 2), "by": torch.full((SAMPLES,), by)} for by in (0, 1)))


def test_a_text_keeps_its_padding_where_other_features_are_written_into_it():
    def loss(model, batch):
        states = model.words(batch["ids"])
        states[:, :2] = model.words(torch.arange(1, 3)[None])
        return model.loss_of(states, batch["attention_mask"])

    assert_both_skip(loss, text(), text(width=WIDTH + 2))


def copied_in_parts(states):
    joined = states.new_empty(states.shape)
    joined[..., :3].copy_(states[..., -3:])
    joined[..., 3:].copy_(states[..., :-3])
    return joined


def with_named_factors(states):
    return torch.zeros(WIDTH).baddbmm(batch1=states, batch2=torch.eye(WIDTH).expand(len(states), -1, -1))


KEEPS = {
    "copies": copied_in_parts,
    "named factors": with_named_factors,
    "sequence first": lambda states: states.transpose(0, 1).sin().permute(1, 0, 2),
    "merged heads": lambda states: states.sin().mT.flatten(0, 1).cos().unflatten(0, (-1, WIDTH)).mT,
}


@pytest.mark.parametrize("how", KEEPS)
def test_a_layer_skips_behind_operators_that_keep_the_tokens_in_order(how):
    def loss(model, batch):
        return model.loss_of(KEEPS[how](model.encode(batch)), batch["attention_mask"])

    model, batch = Frozen(), text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    at_tokens, at_head = 2 * WIDTH * batch["ids"].size(1), 3
    real = batch["attention_mask"].float().mean().item()
    assert engine.schedule.computed == pytest.approx((real * at_tokens + at_head) / (at_tokens + at_head))


def added_in_place(first, second):
    first.view(-1, WIDTH).add_(second.view(-1, WIDTH))
    return first


def copied_over(first, second):
    first.view(-1, WIDTH).copy_(second.view(-1, WIDTH))
    return first


MEETINGS = {
    "copy": copied_over,
    "sum": torch.add,
    "in place": added_in_place,
    "joined features": lambda first, second: torch.cat([first[..., :4], second[..., 4:]], -1),
}


@pytest.mark.parametrize("how", MEETINGS)
@pytest.mark.parametrize("longer", [(4, 8, 2, 6, 7, 3), (8,) * SAMPLES], ids=["padded", "unpadded"])
@pytest.mark.without_audits("the second batch would be audited, and then compute all tokens")
def test_where_two_texts_meet_only_the_padding_of_both_is_skipped(how, longer):
    def loss(model, batch):
        masks = [encoding["attention_mask"] for encoding in batch.values()]
        first, second = (model.encode(encoding) * encoding["attention_mask"][..., None] for encoding in batch.values())
        return model.loss_of(MEETINGS[how](first, second), masks[0] | masks[1])

    model = Frozen()
    with wavelet.Wavelet(model, None, loss, **WHOLE, audit=None) as engine:
        for lengths in ((8, 2, 2, 2, 2, 2), longer):
            assert_plain(engine, model, loss, {"first": text(), "second": text(lengths)}, path="whole skipping")


@pytest.mark.parametrize("features", [(WIDTH,), (2, WIDTH // 2)], ids=["rows", "heads"])
def test_a_real_token_that_first_meets_the_padding_of_another_text_is_audited(features):
    def loss(model, batch):
        first, second = batch.values()
        summands = model.encode(first), model.words(second["ids"])
        states = torch.add(*(summand.unflatten(2, features) if features[1:] else summand for summand in summands))
        states = states.flatten(2)
        return model.loss_of(states, first["attention_mask"] | second["attention_mask"])

    model = Frozen()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, {"first": text(), "second": text((8, 2, 2, 2, 2, 2))}, path="whole skipping")
        assert_plain(engine, model, loss, {"first": text(), "second": text((4, 8, 2, 6, 7, 3))}, path="whole")
    assert "the loss depends on the padding" in engine.schedule.reason


def test_a_layer_that_first_skips_by_other_ids_is_audited():
    """Zero is a category like any other there, but a run of the padding id at the end looks like padding."""

    def loss(model, batch):
        categories = model.first(model.words(batch["categories"].long())).sum(1, keepdim=True)
        return model.loss_of(model.encode(batch) + categories, batch["attention_mask"])

    model, categories = Frozen(), torch.arange(1.0, 1 + 3 * SAMPLES).view(SAMPLES, 3)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, {**text(), "categories": categories}, path="whole skipping")
        categories[0, -1] = 0
        assert_plain(engine, model, loss, {**text(), "categories": categories}, path="whole")


RANGES = {
    "slice": lambda states: states[:, :2],
    "narrow": lambda states: states.narrow(1, 0, 2),
    "split": lambda states: states.split(2, dim=-2)[0],
}


@pytest.mark.parametrize("how", RANGES)
def test_a_range_that_first_includes_padding_is_audited(how):
    def loss(model, batch):
        return model.loss_of(RANGES[how](model.encode(batch)))

    model = Frozen()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, text(), path="whole skipping")
        assert_plain(engine, model, loss, text((8, 3, 5, 1, 7, 4)), path="whole")
    assert "the loss depends on the padding" in engine.schedule.reason


def test_queries_at_the_places_of_the_padding_may_not_see_it():
    """Causal attention hides the padding on the right from a text's own tokens, but not from learned queries."""

    def loss(model, batch):
        keys, queries = model.encode(batch), model.queries.expand(len(batch["ids"]), -1, -1)
        return model.loss_of(F.scaled_dot_product_attention(queries, keys, keys, is_causal=True))

    model = Frozen()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, text((12, 8, 9, 8, 10, 8)), path="whole skipping")
        assert_plain(engine, model, loss, text(), path="whole")
