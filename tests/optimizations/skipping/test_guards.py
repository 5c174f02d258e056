"""The guards of skipping: what its sampled check refuses, and what fails a batch that no check has seen."""

from contextlib import contextmanager, nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.switches import RECHECK, switched
from tests.support.texts import WORDS, Text, assert_close, assert_plain, gradients, logits, texts
from wavelet._utils._torch.tensors import wrapper_of
from wavelet.optimizations.skipping.deferred import Deferred

from .test_skipping import WHOLE, Doubled, first_token


def without_value(tensor):
    """Zeros with the gradient of ``tensor``."""
    return tensor - tensor.detach()


def mean_with_padding(scores):
    """It reads the padding, and the backward brings the padding no gradient that would show that."""
    return scores.detach().square().mean()


def padding_in_the_gradient(model, batch):
    scores = logits(model, batch)
    return first_token(model, batch) + without_value(scores[:, 0]).mean() * mean_with_padding(scores)


def padding_in_a_small_gradient(model, batch):
    """The error is below the tolerance for the whole gradient, and far above it for this bias."""
    term = without_value(model.unused.bias).sum() * mean_with_padding(logits(model, batch))
    return first_token(model, batch) + 1e-6 * term


def padding_in_the_value(model, batch):
    return first_token(model, batch) + mean_with_padding(logits(model, batch))


def with_a_caught_side_effect(model, batch):
    scores = logits(model, batch)
    factor = 1.0
    with suppress(Exception):
        factor = torch.rand((), generator=torch.Generator().manual_seed(0)) * mean_with_padding(scores)
    return factor * F.cross_entropy(scores[:, 0], batch["classes"])


def keeping_a_statistic(model, batch):
    scores = logits(model, batch)
    model.statistic = mean_with_padding(scores).item()
    return F.cross_entropy(scores[:, 0], batch["classes"])


def bypassing_the_mode(model, batch):
    scores = logits(model, batch)
    with torch._C.DisableTorchFunction():
        doubled = scores * 2
    return F.cross_entropy(doubled[:, 0], batch["classes"])


REFUSED_BY_THE_CHECK = {
    "gradient": (padding_in_the_gradient, "the loss depends on the padding"),
    "small parameter": (padding_in_a_small_gradient, "the loss depends on the padding"),
    "value": (padding_in_the_value, "the loss depends on the padding"),
    "caught side effect": (with_a_caught_side_effect, "a random generator of its own"),
    "attribute": (keeping_a_statistic, "the attribute 'statistic' depends on the padding"),
    "unseen operator": (bypassing_the_mode, "is called from code that skipping cannot see"),
}


@pytest.mark.parametrize("case", REFUSED_BY_THE_CHECK)
def test_the_check_keeps_all_tokens(case):
    loss, reason = REFUSED_BY_THE_CHECK[case]
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
    assert reason in engine.schedule.reason


@pytest.mark.without_audits("an audit would refuse the attempt before it counts, as the check does")
def test_a_forward_that_changes_the_model_gets_no_attempt_that_skips():
    model, real_calls = Text(depth=1), Log()

    def loss(model, batch):
        real_calls.extend([] if engine.checking else [None])
        return keeping_a_statistic(model, batch)

    with wavelet.Wavelet(model, None, loss, fast_dropout=False, **WHOLE) as engine:
        engine.backward(texts())
    assert len(real_calls) == 1


def test_the_check_does_not_use_up_a_graph_from_before_the_call():
    def loss(model, batch):
        return factor * first_token(model, batch)

    model = Text(depth=1)
    factor = model.unused.bias.exp().sum()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        engine.backward(texts())
    found = gradients(model)
    factor = model.unused.bias.exp().sum()
    loss(model, texts()).backward()
    assert_close(found, gradients(model))
    assert "computed with gradients before the call" in engine.schedule.reason


def reading_padding_when_on(model, batch):
    """The graph is the same either way, so only a check can notice the change."""
    scores = logits(model, batch)
    return F.cross_entropy(scores[:, 0] * (1 + batch["is_on"] * mean_with_padding(scores)), batch["classes"])


def test_a_check_without_a_gradient_allows_nothing():
    def loss(model, batch):
        return batch["is_on"] * reading_padding_when_on(model, batch)

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        engine.backward(switched(False))
        model.zero_grad()
        assert_plain(engine, model, loss, switched(True), path="whole")


@pytest.mark.parametrize(("num_before", "longest"), [(64, 14), (2, 50)], ids=["regular", "wider"])
def test_a_later_audit_withdraws_the_pass_and_warns(num_before, longest):
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, reading_padding_when_on, audit="auto", **WHOLE) as engine:
        for _ in range(num_before):
            assert_plain(engine, model, reading_padding_when_on, switched(False), path="whole skipping")
        with pytest.warns(wavelet.ScheduleWarning, match=f"at batch {num_before}, .* 'tokens'. Results since .* 0"):
            assert_plain(engine, model, reading_padding_when_on, switched(True, longest=longest), path="whole")


def test_a_later_check_withdraws_the_pass_and_warns():
    model, with_prefix = Text(depth=1), switched(True)
    with_prefix["ids"][:, :3] = 1  # which causes that check
    with wavelet.Wavelet(model, None, reading_padding_when_on, **WHOLE) as engine:
        assert_plain(engine, model, reading_padding_when_on, switched(False), path="whole skipping")
        with pytest.warns(wavelet.ScheduleWarning, match="at batch 1, .* depends on the padding"):
            assert_plain(engine, model, reading_padding_when_on, with_prefix, path="whole")


def test_a_loss_that_has_differed_is_not_trusted_when_it_matches_later():
    model = Text(depth=1)
    with wavelet.Wavelet(model, None, reading_padding_when_on, **WHOLE) as engine:
        for number in range(RECHECK + 2):
            assert_plain(engine, model, reading_padding_when_on, switched(number != RECHECK), path="whole")


def with_a_new_operator(model, batch):
    scores = logits(model, batch)
    first = (scores[:, 0] * mean_with_padding(scores)).sin() if batch["is_on"] else scores[:, 0] * 1
    return F.cross_entropy(first, batch["classes"])


def with_rounded_activations(model, batch):
    """Only what is saved under the hooks is rounded, so it matters where a deferred operator runs."""
    scores = logits(model, batch).tanh()
    rounding = torch.autograd.graph.saved_tensors_hooks(lambda saved: saved.detach().round(), lambda saved: saved)
    with rounding if batch["is_on"] else nullcontext():
        scores = scores * 2
    return F.cross_entropy(scores[:, 0], batch["classes"])


@contextmanager
def freed(weight):
    """Free a weight for a while, as a library that shards the model does after each layer."""
    values = weight.detach().clone()
    weight.untyped_storage().resize_(0)
    try:
        yield
    finally:
        weight.untyped_storage().resize_(values.nbytes)
        weight.data.copy_(values)


def with_a_freed_weight(model, batch):
    scores = logits(model, batch)
    with freed(model.words.weight) if batch["is_on"] else nullcontext():
        first = scores[:, 0]
    return F.cross_entropy(first, batch["classes"])


def with_a_written_operand(model, batch):
    shift = torch.zeros(WORDS)
    scores = logits(model, batch) + shift
    if batch["is_on"]:
        shift[0] = 5
    return F.cross_entropy(scores[:, 0], batch["classes"])


def with_a_thawed_weight(model, batch):
    head = model.layers[0].attention
    head.weight.requires_grad_(not batch["is_on"])
    scores = head(model.words(batch["ids"]))
    head.weight.requires_grad_(True)
    return F.cross_entropy(scores[:, 0], batch["classes"]) + head.weight.square().mean()


def with_a_written_selection(model, batch):
    """In the plain loop the selection is a view, so the write reaches the scores."""
    scores = logits(model, batch)
    first = scores[:, 0]
    if batch["is_on"]:
        first.detach().mul_(3)
    return F.cross_entropy(scores[:, 0], batch["classes"])


def with_a_write_after_the_selection(model, batch):
    scores = logits(model, batch)
    first = scores[:, 0]
    if batch["is_on"]:
        scores.detach().mul_(3)
    return F.cross_entropy(first, batch["classes"])


def with_a_ranking(model, batch):
    scores = logits(model, batch)
    factor = scores.detach()[..., 1].median() if batch["is_on"] else 1.0
    return F.cross_entropy(scores[:, 0] * factor, batch["classes"])


def with_a_selection_by_activations(model, batch):
    scores = logits(model, batch)
    factor = batch["ids"][scores.detach()[..., 1] < 0].float().mean() if batch["is_on"] else 1.0
    return F.cross_entropy(scores[:, 0] * factor, batch["classes"])


def with_a_written_buffer(model, batch):
    scores = logits(model, batch)
    if batch["is_on"]:
        model.statistic.copy_(mean_with_padding(scores))
    return F.cross_entropy(scores[:, 0] * model.statistic.item(), batch["classes"])


def with_a_buffer_written_through_data(model, batch):
    """That leaves its version as it is, so only its values show the write."""
    scores = logits(model, batch)
    if batch["is_on"]:
        model.statistic.data.copy_(mean_with_padding(scores))
    return F.cross_entropy(scores[:, 0] * model.statistic.item(), batch["classes"])


def with_a_caught_refusal(model, batch):
    scores = logits(model, batch)
    if batch["is_on"]:
        with suppress(Exception):
            model.words.weight.sum().backward()
    return F.cross_entropy(scores[:, 0], batch["classes"])


def with_an_aliased_function(model, batch, alias=Doubled.apply):
    """The alias was taken before Wavelet replaced ``apply``, so it gets a deferred tensor that has no graph."""
    function = alias if batch["is_on"] else Doubled.apply
    return F.cross_entropy(function(logits(model, batch))[:, 0], batch["classes"])


REFUSED_IN_A_BATCH = {
    "aliased function": (with_an_aliased_function, "a custom autograd function is called in a way"),
    "new operator": (with_a_new_operator, "now uses SinBackward0"),
    "saved-tensor hooks": (with_rounded_activations, "unpacks activations in a way of its own"),
    "freed weight": (with_a_freed_weight, "frees a weight that a skipping layer has yet to read"),
    "written operand": (with_a_written_operand, "changes a tensor that a skipping layer has yet to read"),
    "thawed weight": (with_a_thawed_weight, "changes a tensor that a skipping layer has yet to read"),
    "written selection": (with_a_written_selection, "writes to tokens that it has selected"),
    "write after the selection": (with_a_write_after_the_selection, "writes to tokens that it has selected"),
    "ranking": (with_a_ranking, "ranks or counts tokens by their activations"),
    "selection by activations": (with_a_selection_by_activations, "ranks or counts tokens by their activations"),
    "written buffer": (with_a_written_buffer, "the forward changes 'statistic'"),
    "buffer's data": (with_a_buffer_written_through_data, "the forward changes 'statistic'"),
    "caught refusal": (with_a_caught_refusal, "runs a backward of its own"),
}


@pytest.mark.parametrize("case", REFUSED_IN_A_BATCH)
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["buffer's data", "caught refusal"]
)
def test_a_change_between_two_checks_is_repeated_with_all_tokens(case):
    loss, reason = REFUSED_IN_A_BATCH[case]
    model = Text(depth=1)
    model.register_buffer("statistic", torch.ones(()))
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, switched(False), path="whole skipping")
        assert_plain(engine, model, loss, switched(True), path="whole")
    assert reason in engine.schedule.reason


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_a_write_to_unpadded_tokens_does_not_reach_an_operator_from_before_it():
    """Without padding, the tensor that the loss writes to is the packed matrix itself."""

    def loss(model, batch):
        scores = logits(model, batch)
        doubled = scores * 2
        if batch["is_on"]:
            scores.detach().mul_(3)
        return F.cross_entropy(doubled[:, 0], batch["classes"])

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, switched(False, padding="none"), path="whole skipping")
        assert_plain(engine, model, loss, switched(True, padding="none"), path="whole")


def test_a_deferred_tensor_has_no_address():
    """An extension would otherwise read a null pointer."""
    deferred = wrapper_of(Deferred, (2, 3), torch.float32, torch.device("cpu"))
    with torch._C.DisableTorchFunction(), pytest.raises(RuntimeError):
        deferred.data_ptr()


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_batch_norm_keeps_all_tokens_even_before_it_is_used():
    def loss(model, batch):
        scores = logits(model, batch)
        mean = model.norm(scores.detach().transpose(1, 2))[..., 0] if batch["is_on"] else 0
        return F.cross_entropy(scores[:, 0] - mean, batch["classes"])

    model = Text(depth=1)
    model.norm = nn.BatchNorm1d(WORDS, affine=False, track_running_stats=False)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        engine.backward(switched(False))
        model.zero_grad()
        assert_plain(engine, model, loss, switched(True), path="whole")


def test_a_custom_function_gets_images_in_the_layout_of_the_plain_loop():
    class FromMemory(torch.autograd.Function):
        """Reads its input in the order of its memory, as a compiled kernel would."""

        @staticmethod
        def forward(context, maps):
            context.shape = maps.shape
            return maps.as_strided((maps.numel(),), (1,)).view(len(maps), -1).clone()

        @staticmethod
        def backward(context, gradient):
            return gradient.view(context.shape)

    def loss(model, images):
        return F.cross_entropy(FromMemory.apply(model(images)), torch.arange(len(images)))

    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 32, 1), nn.Conv2d(32, 32, 1))
    with wavelet.Wavelet(model, None, loss, microbatches=1, channels_last=True) as engine:
        assert_plain(engine, model, loss, torch.randn(4, 3, 2, 2), path="whole")
    assert engine.schedule.rewritten == ("channels-last", "fast convolutions")
