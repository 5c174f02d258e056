"""Microbatches inside modules, against the whole batch in the plain loop. The allocator counts the memory."""

import copy
import gc
from unittest import mock

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.engine.runner.budget.test_choices import MIB, peak  # noqa: F401
from tests.support.logs import Log
from tests.support.models import assert_same
from tests.support.texts import Text, assert_close, assert_plain, gradients, next_token, pooled, texts
from wavelet.engine.runner.inside import passes


def in_batch(left, right):
    return F.cross_entropy(20 * F.normalize(left) @ F.normalize(right).T, torch.arange(len(left)))


def negatives(model, batch):
    return in_batch(*pooled(model, batch).chunk(2))


def several_terms(model, batch):
    return negatives(model, batch) + next_token(model, batch) + 0.1 * pooled(model, batch).std(0).mean()


def inside(engine):
    """The modules that ran as microbatches."""
    return list(dict.fromkeys(each.module for each in engine.schedule.actions if each.module is not None))


class Pooling(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.text = Text(width=32, depth=3, **options)

    def forward(self, features):
        mask = features["attention_mask"][..., None]
        features["tokens"] = self.text(features["ids"], features["attention_mask"])
        features["embedding"] = (features["tokens"] * mask).sum(1) / mask.sum(1)
        return features


def filled(model, batch):
    features = dict(batch)
    model(features)
    return in_batch(*features["embedding"].chunk(2))


class Towers(nn.Module):
    def __init__(self, norm=nn.Identity):
        super().__init__()
        self.text, self.scale = Text(width=32, depth=3), nn.Parameter(torch.ones(()))
        blocks = [nn.Sequential(nn.Conv2d(8, 8, 3, padding=1), norm(8), nn.Tanh(), nn.Softplus()) for _ in range(6)]
        self.image = nn.Sequential(nn.Conv2d(1, 8, 1), *blocks, nn.Flatten(), nn.Linear(512, 23))

    def forward(self, batch):
        return self.scale * self.image(batch["images"]) @ pooled(self.text, batch).T


def two_towers(model, batch):
    scores = model(batch)
    return F.cross_entropy(scores, torch.arange(len(scores))) + F.cross_entropy(scores.T, torch.arange(len(scores)))


def batch_of(seed=0, size=64, **options):
    images = torch.randn(size, 1, 8, 8, generator=torch.Generator().manual_seed(seed))
    return {**texts(seed, size, longest=30, **options), "images": images}


CASES = {
    "negatives": (lambda: Text(width=32, depth=3), negatives, [""]),
    "several terms": (lambda: Text(width=32, depth=3), several_terms, [""]),
    "a filled dict": (Pooling, filled, [""]),
    "two towers": (Towers, two_towers, ["image", "text"]),
    "BatchNorm in one tower": (lambda: Towers(nn.BatchNorm2d), two_towers, ["text"]),
    "checkpointed": (lambda: Pooling(reentrant=True), filled, [""]),
}


@pytest.mark.ci_cases(
    "negatives-options2",
    "several terms-options1",
    "a filled dict-options0",
    "BatchNorm in one tower-options0",
    "checkpointed-options0",
)
@pytest.mark.parametrize("options", [{}, {"skip": False}, {"waves": 1}])
@pytest.mark.parametrize("case", CASES)
def test_the_gradient_is_the_whole_batchs_within_the_budget(case, options, peak):  # noqa: F811
    make, loss, modules = CASES[case]
    model, budget = make(), 2 * MIB if case == "checkpointed" else 4 * MIB
    plain, batches = copy.deepcopy(model), [batch_of(seed) for seed in range(3)]
    with wavelet.Wavelet(model, None, loss, budget=budget, **options) as engine:
        for batch in batches:
            found = engine.backward(batch).loss
    assert peak() <= budget + 3 * sum(each.nbytes for each in model.parameters())
    assert engine.schedule.name == "inside modules"
    assert inside(engine) == modules
    assert engine.schedule.waves == (1 if "waves" in options or case == "checkpointed" else 2)
    for batch in batches:
        (wanted := loss(plain, batch)).backward()
    assert found == pytest.approx(wanted.item(), rel=1e-5)
    assert_close(gradients(model), gradients(plain))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.ci_cases("left")
@pytest.mark.parametrize("padding", ["right", "left", "fixed"])
def test_microbatches_of_similar_length_lose_their_padding(padding):
    model, batch, tokens = Text(width=32, depth=3, positions=False), batch_of(padding=padding), []
    forward = model.forward
    model.forward = lambda ids, mask: tokens.append(ids.numel()) or forward(ids, mask)
    with wavelet.Wavelet(model, None, negatives, budget=4 * MIB) as engine:
        assert_plain(engine, model, negatives, batch, path="inside trimmed")
        for _ in range(3):  # the first ones measure too
            tokens.clear()
            engine.backward(batch)
    assert len(tokens) == 2 * engine.schedule.microbatches
    assert sum(tokens) < 2 * 0.75 * batch["ids"].numel()


def test_the_loss_runs_once_and_a_batch_that_fits_stays_as_it_is():
    model, sizes = Text(width=32, depth=3), Log()

    def loss(model, batch):
        sizes.extend([] if engine.checking else [len(batch["ids"])])
        return negatives(model, batch)

    with wavelet.Wavelet(model, None, loss, budget=4 * MIB) as engine:
        names = [engine.backward(batch_of(size=size)) and engine.schedule.name for size in (64, 8, 64)]
    assert sizes == [64, 8, 64]
    assert names == ["inside modules", "serial", "inside modules"]


@pytest.mark.ci_cases("options0")
@pytest.mark.parametrize("options", [{}, {"skip": False}])
def test_dropout_gives_the_gradient_of_the_same_microbatches_without_recomputation(options):
    def kept(self, pieces):
        assembly = passes.Assembly(self._call, self._placements)
        for piece in pieces:
            assembly.add(self._forwards.run(piece, {}))
        assembly.made = dict.fromkeys(assembly.made, False)  # so that autograd's own graph stays
        return assembly

    model, batch, found = Text(width=32, depth=3, dropout=0.3), batch_of(), []
    with wavelet.Wavelet(model, None, negatives, budget=4 * MIB, **options) as engine:
        for first in (*[passes.Passes.first] * 4, kept):  # the first two settle the microbatches
            torch.manual_seed(1)
            with mock.patch.object(passes.Passes, "first", first):
                found = [*found[-2:], (engine.backward(batch).loss, torch.rand(()), gradients(model))]
            assert engine.schedule.name == "inside modules"
    assert found[0][:2] == found[1][:2] == found[2][:2]
    assert_close(found[0][2], found[1][2], 0)
    assert_close(found[0][2], found[2][2])


def centered(x, _):
    return x - x.mean(0)


def only_in_the_gradient(x, _):
    return x + x.mean(0) - x.mean(0).detach()


def stashing(x, model):
    model.penalty = x.square().mean()
    return x


COUPLINGS = {
    "a mean": centered,
    "only in the gradient": only_in_the_gradient,
    "halves": lambda x, _: x + x.roll(len(x) // 2, 0),
    "mirrored": lambda x, _: x + x.flip(0),
    "the batch size": lambda x, _: x * (1 + 1 / len(x)),
    "the place in the batch": lambda x, _: x + torch.arange(len(x))[:, None] / 64,
    "an attribute": stashing,
}


class Coupled(nn.Module):
    def __init__(self, couple):
        super().__init__()
        self.text, self.couple, self.penalty = Text(width=32, depth=3), couple, 0

    def forward(self, batch):
        return self.couple(pooled(self.text, batch), self)


def of_coupled(model, batch):
    return in_batch(*model(batch).chunk(2)) + model.penalty


@pytest.mark.ci_cases("only in the gradient", "halves", "an attribute")
@pytest.mark.parametrize("case", COUPLINGS)
def test_a_module_that_couples_samples_leaves_the_microbatches_to_those_inside_it(case):
    model = Coupled(COUPLINGS[case])
    with wavelet.Wavelet(model, None, of_coupled, budget=4 * MIB) as engine:
        for seed in range(2):
            assert_plain(engine, model, of_coupled, batch_of(seed), path="inside trimmed")
            assert inside(engine) == ["text"]


@pytest.mark.ci_cases("options0-<lambda>1", "options1-<lambda>2")
@pytest.mark.parametrize("reads", [lambda x: x.mean(1), lambda x: x.amax(1), lambda x: x[:, 0] * x.detach().mean(1)])
@pytest.mark.parametrize("options", [{}, {"skip": False}])
def test_a_loss_that_reads_the_padding_gets_it(reads, options):
    def loss(model, batch):
        return in_batch(*reads(model(batch["ids"], batch["attention_mask"])).chunk(2))

    model = Text(width=32, depth=3)
    with wavelet.Wavelet(model, None, loss, budget=4 * MIB, **options) as engine:
        assert_plain(engine, model, loss, batch_of(), path="inside")
    assert (engine.schedule.name, engine.schedule.trimmed) == ("inside modules", False)


@pytest.mark.ci_cases("features*")
@pytest.mark.parametrize(
    "returned",
    [lambda _, mask: mask.float(), lambda tokens, mask: (tokens * mask[..., None]).sum(2)],
    ids=["a mask", "features that are zero at the padding"],
)
def test_padding_that_a_loss_may_rely_on_without_a_gradient_stays(returned):
    model = Coupled(None)
    model.forward = lambda ids, mask: ((tokens := model.text(ids, mask))[:, 0], returned(tokens, mask))

    def loss(model, batch):
        first, per_token = model(batch["ids"], batch["attention_mask"])
        return in_batch(*first.chunk(2)) * (per_token != 0).float().mean()

    with wavelet.Wavelet(model, None, loss, budget=4 * MIB) as engine:
        assert_plain(engine, model, loss, batch_of(), path="inside")
    assert inside(engine) == [""]


def test_a_hook_gets_the_whole_batch():
    model, seen = Text(width=32, depth=6), []
    model.layers[1].register_forward_hook(lambda _module, _inputs, output: seen.append(output))

    def loss(model, batch):
        return negatives(model, batch) + seen.pop()[:, 0].std(0).mean()

    with wavelet.Wavelet(model, None, loss, budget=5 * MIB) as engine:
        assert_plain(engine, model, loss, batch_of(), path="inside")
    assert inside(engine) == [f"layers.{at}" for at in range(6)]


@pytest.mark.parametrize("microbatches", [None, 1])
def test_weights_that_the_loss_freezes_for_one_call_get_no_gradient_from_it(microbatches):
    def loss(model, batch):
        model.layers.requires_grad_(False)
        first = pooled(model, batch)
        model.layers.requires_grad_(True)
        return in_batch(first, pooled(model, batch).roll(1, 0))

    model = Text(width=32, depth=3)
    with wavelet.Wavelet(model, None, loss, budget=8 * MIB, microbatches=microbatches) as engine:
        assert_plain(engine, model, loss, batch_of(), path="whole" if microbatches else "inside trimmed")
    assert ("recomputed" if microbatches else "inside the model") in engine.schedule.reason


@pytest.mark.ci_cases("number-None", "tensor-1", "buffer-None", "list-1")
@pytest.mark.parametrize("microbatches", [None, 1])
@pytest.mark.parametrize("kind", ["number", "tensor", "buffer", "list"])
def test_each_call_is_recomputed_with_the_attributes_that_it_had(kind, microbatches):
    """The factor reverses the gradient, and does not show in the outputs."""
    model = Text(width=32, depth=3)
    layer = model.layers[0].out
    layer.number, layer.tensor, layer.list = 1, torch.ones(()), [1]
    layer.register_buffer("buffer", torch.ones(()))

    def forward(x, own=layer.forward):
        factor = layer.list[0] if kind == "list" else getattr(layer, kind) * 1
        return own(x.detach() + factor * (x - x.detach()))

    def encode(factor, batch):
        layer.number = layer.list[0] = factor
        layer.tensor.fill_(factor), layer.buffer.fill_(factor)
        return pooled(model, batch)

    def loss(_, batch):
        return in_batch(encode(-1, batch), encode(1, batch).roll(1, 0))

    layer.forward = forward
    with wavelet.Wavelet(model, None, loss, budget=8 * MIB, microbatches=microbatches) as engine:
        assert_plain(engine, model, loss, batch_of(), path="whole" if microbatches else "inside trimmed")
    assert ("recomputed" if microbatches else "inside the model") in engine.schedule.reason


def test_outputs_that_share_their_memory_and_are_written_stay_whole():
    def loss(model, batch):
        first, second = model(batch)
        first.add_(1)
        return in_batch(*second.chunk(2))

    model = Coupled(lambda x, _: (x, x[:, :8]))
    with wavelet.Wavelet(model, None, loss, budget=4 * MIB) as engine:
        assert_plain(engine, model, loss, batch_of(), path="inside trimmed")
    assert inside(engine) == ["text"]


def test_a_loss_that_takes_a_gradient_itself_recomputes_blocks():
    def loss(model, batch):
        value = negatives(model, batch)
        (slope,) = torch.autograd.grad(value, model.words.weight, retain_graph=True)
        return value * (1 + slope.norm())

    model = Text(width=32, depth=6)
    with wavelet.Wavelet(model, None, loss, budget=6 * MIB) as engine:
        assert_plain(engine, model, loss, batch_of(), path="whole")
    assert "blocks recomputed" in engine.schedule.reason


def test_the_error_says_why_the_model_cannot_run_as_microbatches():
    with (
        wavelet.Wavelet(Coupled(centered), None, of_coupled, budget=MIB) as engine,
        pytest.raises(wavelet.BudgetError, match="The model cannot run as microbatches because"),
    ):
        engine.backward(batch_of(size=256))


def test_an_error_loses_no_gradient_and_leaves_the_model_as_it_was():
    model, batch = Text(width=32, depth=3), batch_of()
    with wavelet.Wavelet(model, None, negatives, budget=4 * MIB) as engine:
        engine.backward(batch)
        before = [each.grad is not None and each.grad.clone() for each in model.parameters()]
        with pytest.raises(IndexError):
            engine.backward({**batch, "ids": batch["ids"] * 9})
        assert all(each.grad is None or each.grad.equal(old) for each, old in zip(model.parameters(), before))  # noqa: B905
        model.zero_grad()
        assert_plain(engine, model, negatives, batch, path="inside trimmed")
    assert inside(engine) == [""]
    assert not any("forward" in vars(each) for each in model.modules())


def test_a_resumed_run_has_the_same_bits():
    found, state = [], None
    for first in (0, 2):
        model = Text(width=32, depth=3, dropout=0.2)
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), negatives, budget=4 * MIB) as engine:
            if first:
                engine.load_state_dict(state)
            for step in range(first, 4):
                state = copy.deepcopy(engine.state_dict()) if step == 2 else state
                engine.step(batch_of(step))
        assert engine.schedule.name == "inside modules"
        found.append(list(model.parameters()))
    assert_same(*found)


def test_ten_times_the_samples_take_ten_times_the_tokens_and_no_garbage_stays(peak):  # noqa: F811
    model, tokens, found = Text(width=32, depth=3), Log(), []
    forward = model.forward
    model.forward = lambda ids, mask: tokens.append(ids.numel()) or forward(ids, mask)
    gc.disable()
    try:
        for size in (32, 320):
            with wavelet.Wavelet(model, None, negatives, budget=size * MIB // 16, trim=False) as engine:
                for _ in range(6):
                    tokens.clear()
                    engine.backward(batch_of(size=size))
            found.append(sum(tokens))
            assert peak() <= size * MIB // 16
    finally:
        gc.enable()
    assert found[1] <= 11 * found[0]


@pytest.mark.ci_cases("options0-sdpa")
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("options", [{}, {"skip": False}])
def test_bert_with_dropout_runs_as_one_module(attention, options):
    sizes = {"hidden_size": 32, "intermediate_size": 128, "num_hidden_layers": 3, "num_attention_heads": 2}
    model = transformers.BertModel(transformers.BertConfig(vocab_size=24, attn_implementation=attention, **sizes))

    def loss(model, batch):
        return in_batch(*model(batch["ids"], batch["attention_mask"]).last_hidden_state[:, 0].chunk(2))

    with wavelet.Wavelet(model, None, loss, budget=6 * MIB, **options) as engine:
        for seed, padding in enumerate(["right", "none", "right"]):
            engine.backward(batch_of(seed, padding=padding))
            assert inside(engine) == [""]


def test_clip_runs_each_tower_as_microbatches_under_autocast_too():
    sizes = {"hidden_size": 32, "intermediate_size": 128, "num_hidden_layers": 3, "num_attention_heads": 2}
    text = {**sizes, "vocab_size": 24, "bos_token_id": 1, "eos_token_id": 2}
    config = transformers.CLIPConfig(text_config=text, vision_config={**sizes, "image_size": 8, "patch_size": 2})
    model, batch = transformers.CLIPModel(config).train(), batch_of()

    def loss(model, batch):
        images = batch["images"].expand(-1, 3, -1, -1)
        return model(batch["ids"], images, batch["attention_mask"], return_loss=True).loss

    for tolerance in (1e-5, 0.1):
        with (
            torch.autocast("cpu", enabled=tolerance > 1e-5),
            wavelet.Wavelet(model, None, loss, budget="5MiB") as engine,
        ):
            assert_plain(engine, model, loss, batch, tolerance, path="inside trimmed")
        assert sorted(inside(engine)) == ["text_model", "vision_model"]
