"""Calls that look like those which skipping defers or chunks, and must be left to torch.

The sampled check would refuse a wrong result, so these tests also require that tokens are still skipped.
"""

from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.padding import padding_of
from tests.support.switches import switched
from tests.support.texts import WORDS, Text, assert_plain, logits, texts
from wavelet.devices.dropout import Mask
from wavelet.optimizations.kernels.dropout import attention
from wavelet.optimizations.skipping import heads

from .test_skipping import WHOLE
from .test_skipping_together import Head


def ramp(*shape):
    return torch.linspace(0.5, 1.5, torch.Size(shape).numel()).view(shape)


def activated_in_place(scores):
    F.relu(scores, inplace=True)
    return scores


def written_through_a_view(scores):
    scores.view(-1, WORDS).mul_(3)
    return scores * 2


def computed_without_gradients(scores):
    with torch.no_grad():
        constant = scores * 2
    return scores * constant


def viewed_without_gradients(scores):
    with torch.no_grad():
        constant = scores.view(-1, WORDS)
    return scores * constant.view(scores.shape)


def sliced_without_gradients(scores):
    with torch.no_grad():
        constant = scores[:]
    return scores * constant


def multiplied_with_a_bias_for_each_token(scores):
    flat = scores.view(-1, WORDS)
    return torch.addmm(ramp(*flat.shape), flat, torch.eye(WORDS)).view(scores.shape)


def multiplied_with_a_deferred_bias(scores):
    flat = scores.view(-1, WORDS)
    return F.linear(flat, torch.eye(WORDS), bias=flat).view(scores.shape)


def written_between_two_layers(scores):
    states = scores.flip(2)
    before = F.linear(states, ramp(WORDS, WORDS) / WORDS).flip(2)
    states.mul_(3)
    return before + F.linear(states, torch.eye(WORDS))


def multiplied_by_a_named_operand(scores):
    return torch.mul(scores, other=ramp(*scores.shape))


def multiplied_under_hooks(scores):
    """The hooks round the saved weight, which a layer that is computed after them would miss."""
    states = scores.flip(2)
    with torch.autograd.graph.saved_tensors_hooks(lambda saved: saved.round(), lambda saved: saved):
        return F.linear(states, ramp(WORDS, WORDS).tril())


OPERATORS = {
    "activation in place": activated_in_place,
    "write through a view": written_through_a_view,
    "operator without gradients": computed_without_gradients,
    "view without gradients": viewed_without_gradients,
    "slice without gradients": sliced_without_gradients,
    "bias for each token": multiplied_with_a_bias_for_each_token,
    "deferred bias": multiplied_with_a_deferred_bias,
    "write between two layers": written_between_two_layers,
    "exponent for each token": lambda scores: scores.sigmoid().pow(ramp(*scores.shape)),
    "deferred exponent": lambda scores: scores.sigmoid().pow(scores.tanh()),
    "named operand": multiplied_by_a_named_operand,
    "broadcast residual": lambda scores: scores + scores[:, :1],
    "softmax over a text": lambda scores: scores.softmax(1),
    "layer under saved-tensor hooks": multiplied_under_hooks,
    "norm over a text": lambda scores: F.layer_norm(scores, (scores.size(1), WORDS)),
    "features that are regrouped": lambda scores: scores.view(len(scores), -1).tanh().view(scores.shape),
    "one feature": lambda scores: scores * scores[:, 0, 3][:, None, None],
    "ellipsis": lambda scores: scores * scores[..., 3][..., None],
}


@pytest.mark.parametrize("case", OPERATORS)
def test_an_operator_that_is_not_token_wise_is_left_to_torch(case):
    """The batch has no padding, so that the operators may mix tokens. The loss needs only the first of each text."""

    def loss(model, batch):
        changed = OPERATORS[case](logits(model, batch))
        return F.cross_entropy(F.linear(changed, ramp(WORDS, WORDS).tril() / WORDS)[:, 0], batch["classes"])

    model = Text(depth=1, width=8)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(padding="none"), path="whole skipping")
    assert "an audit has found" not in engine.schedule.reason


def test_two_encodings_with_different_padding_are_not_added_row_by_row():
    def loss(model, batch):
        first, second = (logits(model, encoding) for encoding in batch.values())
        return F.cross_entropy((first + second)[:, 0], batch["first"]["classes"])

    model = Text(depth=1)
    batch = {"first": texts(), "second": {name: field.flip(0) for name, field in texts().items()}}
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")


def selecting_padding(model, batch):
    return F.cross_entropy(logits(model, batch)[:, -batch["is_on"]], batch["classes"])


def labelling_padding(model, batch):
    labels = batch["labels"].clamp(min=0) if batch["is_on"] else batch["labels"]
    return F.cross_entropy(logits(model, batch).view(-1, WORDS), labels.flatten())


@pytest.mark.parametrize("loss", [selecting_padding, labelling_padding])
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["labelling_padding"]
)
def test_padding_is_not_read_from_the_token_that_stands_for_it(loss):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, switched(False), path="whole skipping")
        assert_plain(engine, model, loss, switched(True), path="whole")


def test_flattened_padding_is_not_read_from_the_token_that_stands_for_it():
    """The indexes of flattened tokens are not verified, since an expert may take padding and put it back."""

    def loss(model, batch):
        scores = logits(model, batch)
        num_samples, width, _ = scores.shape
        positions = width * torch.arange(num_samples) + (width - 1) * batch["is_on"]
        return F.cross_entropy(scores.view(-1, WORDS)[positions], batch["classes"])

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, switched(False, padding="fixed"), path="whole skipping")
        assert_plain(engine, model, loss, switched(True, padding="fixed"), path="whole")


HEADS = {
    "class weights": (lambda scores: scores, {"weight": ramp(WORDS)}),
    "label smoothing": (lambda scores: scores, {"label_smoothing": 0.1}),
    "capped scores": (torch.tanh, {}),
}


@pytest.mark.parametrize("case", HEADS)
def test_chunks_of_a_frozen_head_leave_out_nothing_of_the_loss(case):
    change, options = HEADS[case]

    def loss(model, batch):
        return F.cross_entropy(change(logits(model, batch)).view(-1, WORDS), batch["labels"].flatten(), **options)

    model = Text(depth=1)
    model.words.requires_grad_(False)
    with mock.patch.multiple(heads, MIN_CLASSES=0, CHUNK=10), wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert "an audit has found" not in engine.schedule.reason


def fused_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Linear(8, WORDS))


def test_a_fused_head_that_is_hooked_is_not_postponed():
    def loss(model, batch):
        labels = batch["ids"].flatten().clone()
        scores, _ = Head.apply(model[:2](batch["ids"]).flatten(0, 1), model[2].weight, labels, False)
        if batch["is_on"]:
            scores.register_hook(lambda gradient: 2 * gradient)
        return -scores.masked_fill(batch["labels"].flatten() < 0, 0).sum()

    model = fused_model()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, switched(False), path="whole skipping")
        assert "fused heads" in engine.schedule.rewritten
        assert_plain(engine, model, loss, switched(True), path="whole skipping")
    assert "fused heads" not in engine.schedule.rewritten


@pytest.mark.without_audits("the verification must notice it, and an audit would come first")
def test_a_fused_head_does_not_read_labels_that_were_written_after_its_call():
    def loss(model, batch):
        labels = batch["ids"].flatten().clone()
        scores, _ = Head.apply(model[:2](batch["ids"]).flatten(0, 1), model[2].weight, labels, False)
        if batch["is_on"]:
            labels.add_(0)
        return -scores.masked_fill(batch["labels"].flatten() < 0, 0).sum()

    with wavelet.Wavelet(fused_model(), None, loss, **WHOLE) as engine:
        engine.backward(switched(False))
        # The plain loop's own error, since the head has saved the labels for its backward.
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            engine.backward(switched(True))


def test_attention_with_grouped_queries_is_left_to_torch():
    query, key = torch.ones(1, 4, 3, 2), torch.ones(1, 2, 3, 2)
    assert attention(Mask.draw, query, key, key, dropout_p=0.5, enable_gqa=True) is None


def real_tokens(ids, batch):
    """Return which of some looked-up ids are taken for real tokens of a batch."""
    return padding_of(batch).layout_of(ids, WORDS).real.view(ids.shape)


def test_other_ids_of_the_same_shape_do_not_get_the_padding_of_the_batch():
    batch = texts()
    assert real_tokens(batch["ids"] + 1, batch).all()


def test_an_id_that_real_tokens_have_does_not_show_the_padding():
    batch = texts()
    batch["ids"][:, 1] = 0
    assert real_tokens(batch["ids"][:, :2].index_fill(0, torch.tensor(0), 1), batch).all()


def test_a_row_of_padding_ids_is_not_taken_for_an_empty_text():
    batch = texts()
    assert real_tokens(batch["ids"].index_fill(0, torch.tensor(0), 0), batch).all()


def test_a_write_through_a_view_reaches_the_packed_rows():
    """Only with padding are those a copy of the tensor."""

    def loss(model, batch):
        return F.cross_entropy(written_through_a_view(logits(model, batch))[:, 0], batch["classes"])

    model = Text(depth=1, width=8)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
