"""A loss that reads the padding of one text still skips that of another."""

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_plain, logits, texts

from .test_skipping import WHOLE


def late_interaction(queries, documents, is_real):
    """Each position of a query counts, its padding too."""
    similarities = torch.einsum("qsf,dtf->qdst", queries, documents)
    return similarities.masked_fill(~is_real[None, :, None], -9).amax(-1).sum(-1)


def last_position(queries, documents, is_real):
    return queries[:, -1] @ (documents * is_real[..., None]).sum(1).T


def loss_with(score):
    def loss(model, batch):
        queries, documents = (F.normalize(logits(model, encoding), dim=-1) for encoding in batch.values())
        scores = score(queries, documents, batch["documents"]["attention_mask"].bool())
        return F.cross_entropy(scores, torch.arange(len(scores)))

    return loss


def pairs(seed):
    return {"queries": texts(seed, longest=6), "documents": texts(seed + 10, longest=30)}


def share_without_padding_of_documents(batch):
    queries, documents = (encoding["attention_mask"] for encoding in batch.values())
    return (queries.numel() + documents.sum().item()) / (queries.numel() + documents.numel())


@pytest.mark.parametrize("score", [late_interaction, last_position])
def test_the_documents_skip_although_the_padding_of_the_queries_is_read(score):
    model, loss = Text(), loss_with(score)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, pairs(seed), path="whole skipping")
            assert engine.schedule.computed <= share_without_padding_of_documents(pairs(seed)) + 1e-6


def test_a_resumed_run_knows_which_padding_is_read():
    model, loss = Text(), loss_with(late_interaction)
    with wavelet.Wavelet(model, None, loss, **WHOLE, audit=None) as engine:
        engine.backward(pairs(0))
        state = engine.state_dict()
    model.zero_grad()
    with wavelet.Wavelet(model, None, loss, **WHOLE, audit=None) as engine:
        engine.load_state_dict(state)
        assert_plain(engine, model, loss, pairs(1), path="whole skipping")


def test_nothing_is_skipped_if_both_paddings_are_read():
    model = Text()
    loss = loss_with(lambda queries, documents, is_real: late_interaction(queries, documents, is_real | True))
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, pairs(0), path="whole")
    assert "the result needs activations that would be skipped" in engine.schedule.reason
