"""Skipping together with microbatches, recomputation, budgets, shared prefixes, chunked heads and fused heads."""

from unittest import mock

import pytest
import torch
import transformers
from torch import nn
from torch._dynamo import eval_frame
from torch.nn import functional as F
from torch.utils import checkpoint

import wavelet
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.texts import (
    WITHDRAWN,
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    next_token,
    texts,
)
from tests.support.torch_versions import TICK_TOCK
from wavelet.batch import cost
from wavelet.optimizations.skipping import heads

from .test_skipping import SIZES, WHOLE, Doubled, Products, labelled


def counted(loss, products, engines):
    def run(model, batch):
        with Products(0) if engines[0].checking else products:
            return loss(model, batch)

    return run


def run_counted(model, loss, batch, outputs, path="whole skipping", **options):
    """Returns the engine, and the rows that its forwards gave to the layers with so many outputs."""
    products, engines = Products(outputs), []
    with wavelet.Wavelet(model, None, counted(loss, products, engines), **options) as engine:
        engines.append(engine)
        assert_plain(engine, model, loss, batch, path=path)
    return engine, products.rows


@pytest.mark.parametrize("options", [{}, {"microbatches": 2}, {"budget": "1GiB"}, {"budget": "1.5x"}])
def test_microbatches_skip_in_two_waves(options):
    batch = texts(size=16, prompts=True)
    engine, rows = run_counted(Text(), labelled, batch, WORDS, "split skipping", **options)
    assert engine.schedule.name == TICK_TOCK
    assert rows == (batch["labels"] != -100).sum()


def test_the_first_batch_does_not_skip_in_larger_microbatches_than_later_ones():
    """It would set the peak of a run in which trimming alone is as fast."""
    model, batch = Text(), texts(size=16)

    def overhead(_cost, _threads, *, skips=False):
        return 400.0 * skips

    with mock.patch.object(cost.Cost, "overhead", overhead), wavelet.Wavelet(model, None, next_token) as engine:
        for _ in range(2):
            assert_plain(engine, model, next_token, batch, path="split trimmed")
            assert engine.schedule.microbatches == 4
            assert "microbatches alone are predicted to be about as fast" in engine.schedule.reason


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("loss", [contrastive, labelled])
def test_checkpointed_blocks_skip(reentrant, loss):
    batch = texts()
    _, rows = run_counted(
        Text(reentrant=reentrant), loss, batch, 48, "split skipping" if loss is labelled else "whole skipping"
    )
    assert rows == 2 * batch["attention_mask"].sum()


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("options", [WHOLE, {"microbatches": 1, "fast_dropout": True}])
def test_a_recomputation_replays_the_masks(reentrant, options):
    """The gradient is the slope of the loss under the forward's masks."""
    model, batch = Text(dropout=0.3, reentrant=reentrant).double(), texts()
    weight, direction = model.layers[0].attention.weight, torch.randn(48, 16, dtype=torch.float64)

    def loss_at(step):
        weight.data += step * direction
        torch.manual_seed(1)
        return engine.backward(batch).loss

    with wavelet.Wavelet(model, None, contrastive, **options) as engine:
        middle, slope = loss_at(0), (weight.grad * direction).sum().item()
        assert (loss_at(1e-6) - loss_at(-2e-6)) / 2e-6 == pytest.approx(slope, rel=1e-5)
    torch.manual_seed(1)
    assert abs(contrastive(model, batch).item() - middle) > 1e-4, "or these are torch's masks"


def test_torch_is_as_before_after_a_forward_that_raises():
    def loss(model, batch):
        raise KeyError(logits(model, batch).shape)

    patched = torch.autograd.Function, checkpoint, torch.random, torch.cuda.random, eval_frame
    before = [(type(owner), dict(vars(owner))) for owner in patched]
    with wavelet.Wavelet(Text(dropout=0.1), None, loss, **WHOLE) as engine, pytest.raises(KeyError):
        engine.backward(texts())
    assert [(type(owner), dict(vars(owner))) for owner in patched] == before


@pytest.mark.parametrize(("alias", "skips"), [(None, True), (Doubled.apply, False)])
def test_a_custom_function_gets_a_computed_tensor(alias, skips):
    def loss(model, batch):
        return F.cross_entropy((alias or Doubled.apply)(logits(model, batch))[:, 0], batch["classes"])

    engine, _ = run_counted(Text(), loss, texts(), 0, "whole skipping" if skips else "whole", **WHOLE)
    assert engine.schedule.trimmed == skips


@pytest.mark.parametrize("transposes", [False, True])
def test_a_square_batch(transposes):
    def loss(model, batch):
        states = model[0](batch["ids"])
        with torch.no_grad():  # no gradient would show a mistake here
            seen = model[2](states.transpose(0, 1)).transpose(0, 1) if transposes else model[2](states)
        return ((model[1](states) - seen).square() * batch["attention_mask"][..., None]).mean()

    model = nn.ModuleList([nn.Embedding(WORDS, 4), nn.Linear(4, 9), nn.Linear(4, 9).requires_grad_(False)])
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for size in (12, 14):
            assert_plain(
                engine, model, loss, batch := texts(size=size, longest=11, padding="fixed"), path="whole skipping"
            )
            assert engine.schedule.trimmed
    assert batch["ids"].shape == (14, 14)


def llama(**more):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**SIZES, intermediate_size=24, use_cache=False, **more)
    return transformers.LlamaForCausalLM(config)


def answers(padding="right"):
    """Four prompts of six tokens, each with two answers that begin differently."""
    batch = texts(size=8, longest=9, padding=padding)
    prompts, mask = torch.arange(1, 25).view(4, 6).repeat(2, 1) % (WORDS - 1) + 1, batch["attention_mask"]
    batch["ids"][:, 0] = torch.arange(1, 9)
    ids, mask = torch.cat([prompts, batch["ids"]], 1), F.pad(mask, (6, 0), value=1)
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}


def own_loss(model, batch):
    return model(**batch).loss


@pytest.mark.parametrize("padding", ["right", "none"])
@pytest.mark.parametrize("checkpoints", [False, True])
def test_a_shared_prefix_is_computed_once(padding, checkpoints):
    model, batch = llama(), answers(padding)
    if checkpoints:
        model.gradient_checkpointing_enable()
    _, rows = run_counted(model, own_loss, batch, 24, **WHOLE)
    once = batch["attention_mask"].sum() - 4 * 6
    last = once if checkpoints else (batch["labels"][:, 1:] != -100).sum()
    assert rows == 2 * (once + last)


def test_prefixes_are_shared_from_the_first_batch_that_has_them():
    model, other = llama(), answers()
    other["input_ids"][:, 0] = torch.arange(1, 9)
    with wavelet.Wavelet(model, None, own_loss, **WHOLE) as engine:
        assert_plain(engine, model, own_loss, other, path="whole skipping")
        before = engine.schedule.computed
        assert_plain(engine, model, own_loss, answers(), path="whole skipping")
    assert engine.schedule.computed < before - 0.05


def test_a_model_that_looks_ahead_or_has_dropout_shares_no_prefix():
    batch = answers()
    named = {"ids": batch["input_ids"], "attention_mask": batch["attention_mask"], "labels": batch["labels"]}
    assert run_counted(Text(), labelled, named, 48, **WHOLE)[1] == 2 * batch["attention_mask"].sum()
    products, engines = Products(24), []
    with wavelet.Wavelet(llama(attention_dropout=0.1), None, counted(own_loss, products, engines), **WHOLE) as engine:
        engines.append(engine)
        engine.backward(batch)
    assert products.rows == 2 * (batch["attention_mask"].sum() + (batch["labels"][:, 1:] != -100).sum())


def test_samples_that_begin_to_differ_in_their_prefix_are_repeated_without_sharing():
    def loss(model, batch):
        words = model.model.embed_tokens(batch["input_ids"]) + batch["shift"][:, None, None]
        return model(inputs_embeds=words, attention_mask=batch["attention_mask"], labels=batch["labels"]).loss

    model, shares = llama(), []
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for shift in (torch.zeros(8), torch.arange(8) / 100):
            assert_plain(engine, model, loss, {**answers(), "shift": shift}, path="whole skipping")
            shares.append(engine.schedule.computed)
    assert shares[0] < shares[1] < 1


class Scaled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, scales):
        ctx.scales = scales
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.scales, None


def added_to_a_view(x, flags, gate):
    x = x * torch.ones(1, 1, 1)
    x[int(flags.long().argmax())].add_(gate * flags.any())
    return x


def added_in_place(x, flags, gate):
    x = x.clone()
    x[:, :, 0] += (gate * flags)[:, 0]
    return x


@pytest.mark.parametrize(
    "change",
    [
        lambda x, flags, gate: torch.where(flags, x.detach(), x),
        lambda x, flags, gate: x + gate * flags,
        lambda x, flags, gate: x + x * gate * flags,
        lambda x, flags, gate: Scaled.apply(x, 1 + flags),
        lambda x, flags, gate: torch.stack([a.detach() if b else a for a, b in zip(x, flags, strict=True)]),
        added_in_place,
        added_to_a_view,
    ],
)
def test_a_prefix_with_equal_values_and_different_gradients_is_not_shared(change):
    def loss(model, batch):
        def hook(module, _, output):
            return change(output, batch["flags"], model.gate)

        with model.model.layers[0].register_forward_hook(hook):
            return own_loss(model, {name: each for name, each in batch.items() if name != "flags"})

    model = llama()
    model.gate = nn.Parameter(torch.zeros(()))
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for flagged in (-1, 2, 6):
            assert_plain(
                engine,
                model,
                loss,
                {**answers(), "flags": (torch.arange(8) == flagged).view(8, 1, 1)},
                path="whole skipping",
            )
    assert engine.schedule.trimmed


class Largest(Products):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.is_cpu and result.shape[1:] == (self.outputs,):
            self.rows = max(self.rows, len(result))
        return result


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("options", [{}, WHOLE, {**WHOLE, "chunk_loss": False}])
@pytest.mark.parametrize("reduction", ["mean", "none"])
def test_the_head_and_its_loss_run_in_chunks(is_frozen, options, reduction):
    def loss(model, batch):
        found = labelled(model, batch, reduction=reduction)
        return found if reduction == "mean" else found.square().sum()

    model, batch, largest, engines = Text(), texts(size=16), Largest(WORDS), []
    model.words.requires_grad_(not is_frozen)
    with (
        mock.patch.multiple(heads, MIN_CLASSES=0, CHUNK=10),
        wavelet.Wavelet(model, None, counted(loss, largest, engines), **options) as engine,
    ):
        engines.append(engine)
        assert_plain(engine, model, loss, batch, path="whole skipping" if options else "split skipping")
    is_chunked = options.get("chunk_loss", True)
    assert largest.rows == (16 if is_chunked else batch["attention_mask"].sum())  # the weight has 16 columns
    assert engine.schedule.name == ("serial" if options else TICK_TOCK)


def test_a_frozen_head_runs_in_chunks_from_the_first_batch_under_autocast():
    model = Text()
    model.words.requires_grad_(False)
    with (
        mock.patch.multiple(heads, MIN_CLASSES=0, CHUNK=10),
        wavelet.Wavelet(model, None, labelled, autocast=torch.bfloat16, **WHOLE) as engine,
    ):
        assert_plain(engine, model, labelled, texts(size=16), 3e-2, path="whole skipping")
    assert "chunked loss" in engine.schedule.rewritten, engine.schedule


class Head(torch.autograd.Function):
    """Each token's log-probability; optionally with a statistic of all tokens, which makes it no fused head."""

    @staticmethod
    def forward(ctx, states, weight, labels, centres):
        with torch.enable_grad():
            ctx.inputs = states.detach().requires_grad_(), weight.detach().requires_grad_()
            centred = ctx.inputs[0] - ctx.inputs[0].mean(0) * centres
            ctx.result = -F.cross_entropy(centred @ ctx.inputs[1].T, labels, reduction="none")
        return ctx.result.detach(), None

    @staticmethod
    def backward(ctx, gradient, _):
        return *torch.autograd.grad(ctx.result, ctx.inputs, gradient), None, None


@pytest.mark.parametrize(("centres", "is_masked"), [(False, True), (True, True), (False, False)])
def test_a_fused_head_computes_only_the_tokens_that_its_mask_keeps(centres, is_masked):
    def loss(model, batch):
        states, labels = model[:2](batch["ids"])[:, :-1], batch["labels"][:, 1:]
        found, _ = Head.apply(states.reshape(-1, 8), model[2].weight, labels.clamp(min=0).flatten(), centres)
        found = found.view(labels.shape)
        return -(found.masked_fill(labels < 0, 0) if is_masked else found * (labels >= 0)).sum()

    model, batch = nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Linear(8, WORDS)), texts(prompts=True)
    _, rows = run_counted(model, loss, batch, WORDS, "whole" if centres else "whole skipping", **WHOLE)
    labels = batch["labels"][:, 1:]
    assert rows == ((labels >= 0).sum() if is_masked and not centres else labels.numel())


def test_returned_logits_are_right_at_real_tokens_and_computed_once():
    def loss(model, batch):
        scores = logits(model, batch)
        return {"loss": F.cross_entropy(scores.view(-1, WORDS), batch["labels"].flatten()), "logits": scores}

    model, batch, products, engines = Text(), texts(), Products(WORDS), []
    with wavelet.Wavelet(model, None, counted(loss, products, engines), **WHOLE) as engine:
        engines.append(engine)
        step, plain = assert_plain(engine, model, loss, batch, path="whole skipping")
    real = batch["attention_mask"].bool()
    torch.testing.assert_close(step.outputs["logits"][real], plain["logits"][real])
    assert products.rows == real.sum()


@pytest.mark.filterwarnings(WITHDRAWN)
def test_microbatches_that_begin_to_read_padding_are_repeated():
    def loss(model, batch):
        return classify(model, batch) + (batch["weights"] * logits(model, batch).square().sum((1, 2))).mean()

    model, plain = Text(), Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        for weight in (0.0, 0.0, 0.1):
            batch = {**texts(size=16), "weights": torch.full((16,), weight)}
            engine.backward(batch)
            loss(plain, batch).backward()
            assert (engine.schedule.computed < 1) == (not weight)
    assert_close(gradients(model), gradients(plain))
