"""The marks of each kind of operator, against what changes when the skipped tokens get other values."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence

from wavelet.batch.layouts import Layout
from wavelet.optimizations.shadows.ignored import IgnoredPositions
from wavelet.optimizations.shadows.mode import Shadows

SIZE = 6
"""The samples, the tokens and the features are equally many, so that no shape tells them apart."""
LENGTHS = torch.tensor([6, 2, 4, 3, 5, 1])
REAL = torch.arange(SIZE) < LENGTHS[:, None]
MASK = REAL[..., None]
LABELS = torch.arange(SIZE).repeat(SIZE, 1).masked_fill(~REAL, -100)


def drawn(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


WEIGHT = drawn(1, SIZE, SIZE)


def hidden(tokens, size=1e4):
    return tokens - size * ~MASK


def recurrent(tokens, **options):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.LSTM(SIZE, SIZE, batch_first=True, **options)(tokens)


def attended(tokens, **options):
    heads = tokens[:, None]
    return F.scaled_dot_product_attention(heads, heads, heads, **options)[:, 0]


def written_out_attention(tokens, size):
    return (tokens @ tokens.mT - size * ~REAL[:, None]).softmax(-1) @ tokens


def convolved(tokens, left, right):
    return F.conv1d(F.pad(tokens.mT, (left, right)), drawn(2, SIZE, SIZE, left + right + 1)).mT


def pooled_by_word(tokens):
    words = (torch.arange(SIZE) // 2).where(REAL, 3)[..., None].expand_as(tokens)
    return torch.zeros(SIZE, 4, SIZE).scatter_reduce(1, words, tokens, "amin", include_self=False)[:, :3].clone()


UNREAD = {
    "mean": lambda tokens: (tokens * MASK).sum(1) / MASK.sum(1),
    "product with the mask": lambda tokens: REAL.float()[:, None] @ tokens,
    "einsum": lambda tokens: torch.einsum("btf,bt->bf", tokens, REAL.float()),
    "vector": lambda tokens: tokens[1].T @ REAL[1].float() + tokens[2, :, 0] @ REAL[2].float(),
    "filled maximum": lambda tokens: tokens.masked_fill(~MASK, -torch.inf).max(1),
    "filled in place": lambda tokens: tokens.clone().masked_fill_(~MASK, 0).median(1),
    "assigned": lambda tokens: tokens.clone().index_put_((~REAL,), torch.tensor(9.0)).amin(1),
    "where": lambda tokens: torch.where(MASK, tokens, 9).sort(1),
    "added mask": lambda tokens: hidden(tokens).max(1),
    "two added masks": lambda tokens: (hidden(hidden(tokens)) / 20).argmax(1),
    "added least float": lambda tokens: hidden(tokens, torch.finfo().max).topk(3, 1),
    "added positive mask": lambda tokens: hidden(tokens, -1e9).amin(1),
    "masked softmax": lambda tokens: (hidden(tokens).softmax(1) * tokens).sum(1),
    "masked logsumexp": lambda tokens: hidden(tokens, 1e9).logsumexp(1),
    "masked pooling": lambda tokens: F.max_pool1d(hidden(tokens).mT, SIZE),
    "masked relu": lambda tokens: hidden(tokens).relu().sum(1),
    "best cosine": lambda tokens: hidden(F.normalize(tokens, dim=-1) @ WEIGHT).amax(1),
    "selected": lambda tokens: tokens.sort(-1).indices[REAL],
    "accuracy": lambda tokens: (tokens.argmax(-1) == LABELS).sum(),
    "masked comparison": lambda tokens: ((tokens > 0) & MASK).sum() + ((tokens > 0) | ~MASK).sum(),
    "cross-entropy": lambda tokens: F.cross_entropy(tokens.mT, LABELS, label_smoothing=0.1),
    "entry loss": lambda tokens: F.mse_loss(tokens, WEIGHT.expand_as(tokens), reduction="none") * MASK,
    "CTC": lambda tokens: F.ctc_loss(tokens.log_softmax(-1).transpose(0, 1), LABELS[:, :1] + 1, LENGTHS, LENGTHS**0),
    "packed LSTM": lambda tokens: recurrent(pack_padded_sequence(tokens, LENGTHS, True, False))[1],
    "forward LSTM": lambda tokens: recurrent(tokens)[0] * MASK,
    "causal convolution": lambda tokens: convolved(tokens, 2, 0) * MASK,
    "scan": lambda tokens: tokens.cummax(1).values * MASK,
    "causal attention": lambda tokens: attended(tokens, is_causal=True) * MASK,
    "written-out attention": lambda tokens: written_out_attention(tokens, 1e4) * MASK,
    "distances": lambda tokens: torch.cdist(tokens, WEIGHT[None]) * MASK,
    "pooled by word": pooled_by_word,
}
AT_OWN_POSITIONS = {
    "layers": lambda tokens: F.glu(F.linear(F.layer_norm(F.gelu(tokens), [SIZE]), WEIGHT)) + tokens[..., :3],
    "classes": lambda tokens: tokens.max(-1),
    "best classes": lambda tokens: tokens.log_softmax(-1).topk(2),
    "named classes": lambda tokens: torch.arange(SIZE).flip(0)[tokens.argmax(-1)],
    "embedded classes": lambda tokens: F.embedding(tokens.argmax(-1), WEIGHT),
    "confidence": lambda tokens: tokens.gather(-1, tokens.argmax(-1, keepdim=True)),
    "shifted": lambda tokens: tokens[:, :-1].argmax(-1),
    "flattened": lambda tokens: tokens.flatten(0, 1).relu(),
    "heads": lambda tokens: tokens.unflatten(-1, (2, 3)).transpose(1, 2).contiguous(),
    "attention": lambda tokens: attended(tokens, attn_mask=REAL[:, None, None]),
    "pointwise convolution": lambda tokens: convolved(tokens, 0, 0).contiguous(),
}
SELECTIONS = {
    "amax": lambda values: values.amax(1),
    "min": lambda values: values.min(1).values,
    "argmax": lambda values: values.argmax(1),
    "sort": lambda values: values.sort(1).values[:, 0].clone(),
    "topk": lambda values: values.topk(1, 1, largest=False).indices,
    "median": lambda values: values.median(),
    "kthvalue": lambda values: values.kthvalue(2, 1).values,
    "cummax": lambda values: values.cummax(1).values[:, -1].clone(),
    "max pooling": lambda values: F.max_pool1d(values.mT, SIZE),
    "maximum": lambda values: torch.maximum(values, torch.tensor(50.0)).sum(1),
    "fmin": lambda values: torch.fmin(values, torch.tensor(-50.0)).sum(1),
    "clamp": lambda values: values.clamp(50, 60).sum(1),
    "relu": lambda values: (values - 50).relu_().sum(1),
    "threshold": lambda values: F.threshold(values, 50, 0).sum(1),
    "comparison": lambda values: (values > 50).any(),
    "equality": lambda values: (values.sign().long() == -2).sum(),
    "tanh": lambda values: (values + 50).tanh().sum(1),
    "rounding": lambda values: (values / 50).round().sum(1),
    "cast": lambda values: (values / 50).long().sum(1),
    "bucketize": lambda values: torch.bucketize(values, torch.tensor([50.0])).sum(1),
    "equal": lambda values: torch.equal(values, values + 1),
    "a huge offset of all": lambda values: (values.abs() - 1e4).amax(1),
    "a huge positive offset of all": lambda values: (values.abs() + 1e4).amax(1),
    "a small mask": lambda values: hidden(values, 50).amax(1),
    "a mask of the wrong sign": lambda values: hidden(values).amin(1),
    "a mask that is taken away": lambda values: (hidden(values, 1e6) + 0.99e6 * ~MASK).amax(1),
    "the order of masked tokens": lambda values: hidden(values).argsort(1),
}
AT_OTHER_POSITIONS = {
    "transposed": lambda tokens: tokens.transpose(0, 1).contiguous(),
    "transposed view": lambda tokens: tokens.mT,
    "flipped": lambda tokens: tokens.flip(1),
    "other samples": lambda tokens: tokens.flip(0),
    "rolled": lambda tokens: tokens.roll(1, 1) * ~MASK,
    "sorted": lambda tokens: tokens.sort(1).values * ~MASK,
    "bidirectional LSTM": lambda tokens: recurrent(tokens, bidirectional=True)[0],
    "convolution": lambda tokens: convolved(tokens, 1, 1),
    "unmasked attention": attended,
    "pooled features": lambda tokens: tokens.mean(1),
    "a mean in the last column": lambda tokens: torch.cat([tokens[:, 0, 1:], tokens.mean((1, 2))[:, None]], 1),
    "a view of the last token": lambda tokens: tokens[:, -1:],
}


def is_read(function, labels=None):
    """Return whether the shadows find a read. The padding holds zeros, which win no selection."""
    reads = []
    tokens = drawn(0, SIZE, SIZE, SIZE) * MASK
    with torch.no_grad(), Shadows(IgnoredPositions({"labels": labels}), reads.append) as shadows:
        shadows.add(tokens, Layout(REAL, 0))
        result = function(tokens)
    del tokens
    shadows.verify_survivors()
    del result
    return bool(reads)


@pytest.mark.parametrize("name", UNREAD)
def test_a_result_that_no_padding_changes_is_no_read(name):
    assert not is_read(UNREAD[name])
    tokens = drawn(0, SIZE, SIZE, SIZE)
    with torch.no_grad():
        for seed in range(1, 4):
            with_other_padding = tokens.where(MASK, 9 * drawn(seed, *tokens.shape))
            torch.testing.assert_close(UNREAD[name](with_other_padding), UNREAD[name](tokens), rtol=0, atol=0)


@pytest.mark.parametrize("name", AT_OWN_POSITIONS)
def test_made_up_values_may_stay_at_padding_whose_label_is_ignored(name):
    assert not is_read(AT_OWN_POSITIONS[name], LABELS)
    assert is_read(AT_OWN_POSITIONS[name])
    assert is_read(AT_OWN_POSITIONS[name], LABELS.masked_fill(LENGTHS[:, None] == 2, 1))


@pytest.mark.parametrize("name", SELECTIONS)
def test_a_selection_reads_a_candidate_that_loses(name):
    assert is_read(SELECTIONS[name], LABELS)


@pytest.mark.parametrize("name", AT_OTHER_POSITIONS)
def test_no_label_excuses_made_up_values_at_other_positions(name):
    assert is_read(AT_OTHER_POSITIONS[name], LABELS)
    assert is_read(AT_OTHER_POSITIONS[name], torch.full_like(LABELS, -100))
