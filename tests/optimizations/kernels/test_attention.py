"""The fast attention inside the engine, beside each of the other features."""

from functools import cache, partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

import wavelet
from tests.engine.runner.budget.test_choices import MIB, peak  # noqa: F401
from tests.exchange.ranks import run
from tests.support.compilers import has_kernels, hide_compilers, use_empty_cache
from tests.support.processors import imitate
from tests.support.texts import (
    WORDS,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    next_token,
    schedule_as_large,
    texts,
)
from tests.support.torch_versions import IS_OLDEST, TICK_TOCK, fully_shard
from wavelet._utils.native.compilers import how_to_get_compiler
from wavelet.batch import cost
from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Feature
from wavelet.devices import allocator
from wavelet.devices.attention.function import Settings
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.problem import Ranges
from wavelet.devices.dropout import Mask
from wavelet.model.graph import Graph
from wavelet.optimizations.kernels import attention
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.ledger import Ledger
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.tools.cli import diagnoses

FAST = "fast attention"
PACKED = "packed attention"
WHOLE = {"microbatches": 1, "skip": True}
ALONE = {"microbatches": 1, "fast_attention": True}
WIDTH, HEAD_SIZE = 16, 4
shows_saved_tensors = pytest.mark.skipif(IS_OLDEST, reason="on torch 2.8 every saved tensor counts as hooked")
pytestmark = pytest.mark.skipif(not has_kernels(), reason="without the kernel, more calls are left to torch")


class Layer(nn.Module):
    """It has four heads in two groups."""

    def __init__(self, dropout):
        super().__init__()
        self.norm, self.out = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)
        self.query, self.key, self.value = (nn.Linear(WIDTH, size) for size in (WIDTH, WIDTH // 2, WIDTH // 2))
        self.dropout = dropout

    def attend(self, x, mask):
        heads = (
            linear(x).unflatten(2, (-1, HEAD_SIZE)).transpose(1, 2) for linear in (self.query, self.key, self.value)
        )
        attended = F.scaled_dot_product_attention(*heads, mask, self.dropout, enable_gqa=True)
        return attended.transpose(1, 2).flatten(2)

    def forward(self, x, mask):
        return x + self.out(self.attend(self.norm(x), mask)).tanh()


def causal(model, real):
    return real[:, None, None] & torch.ones(real.size(1), real.size(1), dtype=torch.bool).tril()


def with_holes(model, real):
    return causal(model, real) & (torch.arange(real.size(1)) != 1)


def additive(model, real):
    return torch.where(causal(model, real), 0, torch.finfo(torch.float32).min)


def learned(model, real):
    """The bias starts at zero."""
    return additive(model, real) + model.bias[:, : real.size(1), : real.size(1)]


class Transformer(nn.Module):
    def __init__(self, make_mask=causal, *, dropout=0.0, call=lambda layer, *inputs: layer(*inputs)):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.layers = nn.ModuleList(Layer(dropout) for _ in range(2))
        self.bias = nn.Parameter(torch.zeros(WIDTH // HEAD_SIZE, 40, 40)) if make_mask is learned else None
        self.make_mask, self.call = make_mask, call

    def forward(self, ids, attention_mask):
        x, mask = self.words(ids), self.make_mask(self, attention_mask.bool())
        for layer in self.layers:
            x = self.call(layer, x, mask)
        return self.head(x)


def long_texts(seed=0, **options):
    return texts(seed, 8, longest=40, **options)


@pytest.mark.parametrize(
    ("make_mask", "options", "path"),
    [
        (causal, {"audit": 1}, "split skipping"),
        (causal, {"skip": False}, "split trimmed"),
        (causal, ALONE, "whole"),
        (with_holes, WHOLE, "whole skipping"),
        (additive, WHOLE, "whole skipping"),
        (learned, WHOLE, "whole skipping"),
    ],
)
def test_it_runs_beside_the_other_features(make_mask, options, path):
    model = Transformer(make_mask)
    with wavelet.Wavelet(model, None, next_token, **options) as engine:
        assert_plain(engine, model, next_token, long_texts(), path=path)
    assert engine.schedule.rewritten == ((FAST, PACKED) if "skipping" in path else (FAST,))
    assert engine.schedule.name == (TICK_TOCK if "split" in path else "serial")


@pytest.mark.parametrize("options", [{"waves": 1}, {"microbatches": 1}, {**WHOLE, "fast_attention": False}])
def test_the_switches(options):
    with wavelet.Wavelet(Transformer(), None, next_token, **options) as engine:
        engine.backward(long_texts())
    assert FAST not in engine.schedule.rewritten


def test_the_cost_model_makes_fewer_microbatches_since_skipped_padding_costs_less(monkeypatch):
    def num_microbatches(fast_attention):
        with wavelet.Wavelet(
            Transformer(), None, next_token, waves=1, microbatches="auto", fast_attention=fast_attention
        ) as engine:
            engine.backward(long_texts())
        assert engine.schedule.computed < 1
        return engine.schedule.microbatches

    monkeypatch.setattr(cost.Cost, "overhead", lambda *_, **__: 100)  # in elements of the batch
    assert num_microbatches(True) < num_microbatches(False)


@pytest.mark.parametrize(("options", "is_packed"), [({}, True), ({"budget": "16MiB"}, False)], ids=["packed", "padded"])
def test_a_slow_average_of_its_output_is_the_plain_loops(options, is_packed, monkeypatch):
    """The average includes the skipped queries, and one step changes it by less than the audit's tolerance."""

    def averaging(layer, x, mask):
        attended = layer.attend(x, mask)
        if layer is model.layers[0]:
            model.average = model.average + 1e-7 * attended.detach().double().square().mean()
        return x + layer.out(attended)

    def change_in(step):
        model.average = torch.ones((), dtype=torch.float64)
        step(long_texts())
        return 1e7 * (model.average - 1)

    def noting_rows(**settings):
        were_packed.add(settings["rows"] is not None)
        return Settings(**settings)

    were_packed = set()
    monkeypatch.setattr(attention, "Settings", noting_rows)
    model = Transformer(call=averaging)
    wanted = change_in(partial(next_token, model))
    with wavelet.Wavelet(model, None, next_token, **WHOLE, **options) as engine:
        torch.testing.assert_close(change_in(engine.backward), wanted, rtol=1e-5, atol=0)
    assert "'average' depends on the padding" in engine.schedule.reason
    assert were_packed == {is_packed}


def test_packed_texts_get_it_although_nothing_is_skipped():
    def packed(model, real):
        text = torch.arange(real.size(1)) // 9
        return causal(model, real) & (text[:, None] == text)

    model = Transformer(packed)
    with wavelet.Wavelet(model, None, next_token, audit=1) as engine:
        assert_plain(engine, model, next_token, texts(0, 1, longest=90, padding="none"), path="whole")
    assert engine.schedule.rewritten == (FAST,)


def test_under_autocast():
    model, batch = Transformer(additive), long_texts()
    with wavelet.Wavelet(model, None, next_token, **ALONE) as engine, torch.autocast("cpu", torch.bfloat16):
        engine.backward(batch)
        found = gradients(model)
        next_token(model, batch).backward()
    assert_close(found, gradients(model), 2e-2)
    assert engine.schedule.rewritten == (FAST,)


def test_a_kernel_that_is_first_missed_in_a_measurement_still_warns(monkeypatch, tmp_path):
    use_empty_cache(monkeypatch, tmp_path)
    hide_compilers(monkeypatch)
    monkeypatch.setattr("wavelet.optimizations.kernels.attention.native_attention", cache(native_attention.__wrapped__))
    model = Transformer(learned)
    engine = wavelet.Wavelet(model, None, next_token, budget="1GiB", **WHOLE)
    with engine, pytest.warns(wavelet.KernelWarning) as caught:
        assert_plain(engine, model, next_token, long_texts(), path="whole skipping")
    assert [warning.category for warning in caught].count(wavelet.KernelWarning) == 1


def test_without_a_compiler_plain_torch_leaves_out_the_padding(monkeypatch, tmp_path):
    assert "compiled kernel" in diagnoses._attention().sentence
    use_empty_cache(monkeypatch, tmp_path)
    hide_compilers(monkeypatch)
    monkeypatch.setattr("wavelet.optimizations.kernels.attention.native_attention", cache(native_attention.__wrapped__))
    model = Transformer(learned)
    with wavelet.Wavelet(model, None, next_token, **WHOLE) as engine, pytest.warns(wavelet.KernelWarning) as caught:
        assert_plain(engine, model, next_token, long_texts(), path="whole skipping")
    (warning,) = caught
    assert f"there is no C++ compiler: {how_to_get_compiler()}" in str(warning.message)
    assert engine.schedule.rewritten == (FAST,)
    assert "plain torch" in diagnoses._attention().sentence
    assert how_to_get_compiler() in diagnoses._attention().sentence


@pytest.mark.without_audits("a loss with its own backward cannot be audited, so the kernel would stay off")
def test_a_gradient_penalty_gets_second_derivatives():
    def loss(model, batch):
        with sdpa_kernel(SDPBackend.MATH):  # torch's own kernel has none
            (gradient,) = torch.autograd.grad(next_token(model, batch), model.words.weight, create_graph=True)
        return gradient.square().sum()

    model = Transformer()
    with wavelet.Wavelet(model, None, loss, **ALONE) as engine:
        assert_plain(engine, model, loss, long_texts(), path="whole")
    assert engine.schedule.rewritten == (FAST,)


def test_a_view_that_needs_the_strides_of_torchs_output_still_works():
    def loss(model, batch):
        with sdpa_kernel(SDPBackend.MATH):  # its output is contiguous
            return without_projections(model, batch).view(-1, HEAD_SIZE).square().mean()

    model = Transformer()
    with wavelet.Wavelet(model, None, loss, **ALONE) as engine:
        assert_plain(engine, model, loss, long_texts(), path="whole")
    assert not engine.schedule.rewritten


def saving_slices(layer, *inputs):
    def policy(context, operator, *args, **kwargs):
        is_saved = operator is torch.ops.aten.slice.Tensor
        return CheckpointPolicy.MUST_SAVE if is_saved else CheckpointPolicy.PREFER_RECOMPUTE

    def block(x, mask):
        return layer(x, mask) * x[..., :1] * x[..., 1:2]

    contexts = partial(create_selective_checkpoint_contexts, policy)
    return checkpoint(block, *inputs, use_reentrant=False, context_fn=contexts)


def test_selective_checkpointing_sees_the_same_operators_twice():
    model = Transformer(lambda model, real: causal(model, real).expand(-1, 4, -1, -1), call=saving_slices)
    with wavelet.Wavelet(model, None, next_token, **ALONE) as engine:
        assert_plain(engine, model, next_token, long_texts(), path="whole")
    assert engine.schedule.rewritten == (FAST,)


def gradients_with_dropout(model, seed, **options):
    with wavelet.Wavelet(model, None, next_token, **options) as engine:
        torch.manual_seed(seed)
        engine.backward(long_texts())
    return gradients(model), engine.schedule


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_recomputation_replays_the_dropout(reentrant):
    checkpointed = Transformer(dropout=0.3, call=partial(checkpoint, use_reentrant=reentrant))
    found, schedule = gradients_with_dropout(checkpointed, 1, **WHOLE)
    assert_close(found, gradients_with_dropout(Transformer(dropout=0.3), 1, **WHOLE)[0])
    assert {*schedule.rewritten} == {FAST, PACKED, "fast dropout"}


def test_dropout_differs_between_calls_and_seeds_and_goes_on_after_resuming():
    model, batch = Transformer(dropout=0.3), long_texts()
    with wavelet.Wavelet(model, None, next_token, **WHOLE, audit=1) as engine:
        first = engine.backward(batch).loss
        state, random_state = engine.state_dict(), torch.get_rng_state()
        second = engine.backward(batch).loss
    with wavelet.Wavelet(model, None, next_token, **WHOLE) as engine:
        engine.load_state_dict(state)
        torch.set_rng_state(random_state)
        assert engine.backward(batch).loss == second
        torch.manual_seed(1)  # as another rank has
        assert len({first, second, engine.backward(batch).loss}) == 3
    assert FAST in engine.schedule.rewritten


def test_without_the_fast_dropout_the_masks_are_torchs():
    found, schedule = gradients_with_dropout(Transformer(dropout=0.3), 1, **ALONE)
    assert_close(found, gradients_with_dropout(Transformer(dropout=0.3), 1, waves=1)[0], 0)
    assert not schedule.rewritten


def test_a_mask_that_is_written_between_two_layers_is_read_again():
    def narrowing(layer, x, mask):
        x = layer(x, mask)
        mask.triu_(-3)
        return x

    model = Transformer(call=narrowing)
    with wavelet.Wavelet(model, None, next_token, **ALONE) as engine:
        assert_plain(engine, model, next_token, long_texts(), path="whole")
    assert engine.schedule.rewritten == (FAST,)


def test_a_mask_is_read_once_for_all_layers(monkeypatch):
    read, of_mask = [], Ranges.of_mask
    monkeypatch.setattr(Ranges, "of_mask", lambda mask: read.append(mask) or of_mask(mask))
    with wavelet.Wavelet(Transformer(), None, next_token, **ALONE) as engine:
        engine.backward(long_texts())  # which is audited
        read.clear()
        engine.backward(long_texts())
    assert len(read) == 1


def without_projections(model, batch):
    """Attention on the embeddings themselves, whose values at the padding are the plain loop's."""
    heads = model.words(batch["ids"]).unflatten(2, (-1, HEAD_SIZE)).transpose(1, 2)
    return F.scaled_dot_product_attention(heads, heads, heads, causal(model, batch["attention_mask"].bool()))


def test_a_gradient_at_a_skipped_query_repeats_the_batch():
    def loss(model, batch):
        weights = batch["attention_mask"] + batch["leak"][:, None]
        return next_token(model, batch) + (without_projections(model, batch).sum((1, 3)) * weights).mean()

    model = Transformer()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for leak in (0.0, 1.0):
            assert_plain(engine, model, loss, {**long_texts(), "leak": torch.full((8,), leak)}, path="whole skipping")
            assert (FAST in engine.schedule.rewritten) == (not leak)


def new_kernel(**options):
    return FastAttention(Ledger({Feature.FAST_ATTENTION}, **options))


def attend(query, mask, layout=None, *, kernel=None, is_bounded=False):
    kernel = kernel or new_kernel()
    return kernel.attend((query, query, query, mask), {}, layout, partial(Mask, seed=0), is_bounded=is_bounded)


def test_a_new_mask_with_the_id_of_a_freed_one_is_read(monkeypatch):
    monkeypatch.setattr("wavelet.optimizations.kernels.attention.id", lambda mask: 0, raising=False)
    kernel, query = new_kernel(), torch.randn(1, 2, 10, 4)
    for length in (3, 7):
        mask = torch.arange(10)[None] < length
        wanted = F.scaled_dot_product_attention(query, query, query, mask)
        torch.testing.assert_close(attend(query, mask, kernel=kernel), wanted)


def test_a_mask_that_does_not_count_its_writes_is_read_each_time():
    kernel, query = new_kernel(), torch.randn(1, 2, 10, 4)
    with torch.inference_mode():
        mask = torch.ones(10, 10, dtype=torch.bool)
        attend(query, mask, kernel=kernel)
        wanted = F.scaled_dot_product_attention(query, query, query, mask.tril_())
        torch.testing.assert_close(attend(query, mask, kernel=kernel), wanted)


def test_skipped_queries_are_zero_but_stand_out_in_a_check():
    real = torch.arange(10) < torch.tensor([[10], [4]])
    query, mask, layout = torch.randn(2, 2, 10, 4, requires_grad=True), real[:, None, None], Layout(real, 0)
    plain = F.scaled_dot_product_attention(query, query, query, mask)
    torch.testing.assert_close(attend(query, mask, layout), plain * real[:, None, :, None])
    in_check = attend(query, mask, layout, kernel=new_kernel(stand_ins=StandIns.OUTLIERS))
    assert (in_check[1, :, 4:].abs() > plain[1, :, :4].abs().amax(1, keepdim=True)).all()
    # Without a gradient nothing would show that they are read.
    torch.testing.assert_close(attend(query.detach(), mask, layout), plain)


def test_the_extremes_at_skipped_queries_are_those_of_the_real_ones():
    real = torch.arange(10) < torch.tensor([[2], [10]])
    query, mask = (torch.rand(2, 2, 10, 4) + 1).requires_grad_(), real[:, None, None]
    at_real = F.scaled_dot_product_attention(query, query, query, mask).transpose(1, 2)[real]
    in_check = attend(query, mask, Layout(real, 0), kernel=new_kernel(stand_ins=StandIns.EXTREMES))
    torch.testing.assert_close(in_check[0, :, 2:].amin(1), at_real.amin(0))
    torch.testing.assert_close(in_check[0, :, 2:].amax(1), at_real.amax(0))


def test_under_a_budget_the_memory_does_not_depend_on_the_mask():
    query, visible = torch.randn(1, 2, 10, 4, requires_grad=True), torch.ones(1, 1, 10, 10, dtype=torch.bool)
    assert attend(query, None) is None
    assert attend(query, None, is_bounded=True) is not None
    free, bounded = attend(query, visible), attend(query, visible, is_bounded=True)
    assert free.grad_fn.saved_tensors[3] is None
    assert bounded.grad_fn.saved_tensors[3] is visible


@shows_saved_tensors
def test_the_graph_counts_what_it_has_saved():
    query = torch.randn(1, 2, 10, 4, requires_grad=True)
    output = attend(query, torch.ones(10, 10, dtype=torch.bool))
    assert Graph(output).activation_bytes() == query.nbytes


def test_only_a_users_function_costs_the_second_wave():
    class Own(torch.autograd.Function):
        forward = backward = staticmethod(lambda context, tensor: tensor.clone())

    output = attend(torch.randn(1, 2, 10, 4, requires_grad=True), torch.ones(10, 10, dtype=torch.bool))
    assert Graph(output).python_function == ""
    assert Graph(Own.apply(output)).python_function == "OwnBackward"


def test_a_budget_holds(peak):  # noqa: F811
    model, batch = Transformer(), texts(0, 24, longest=120)
    with wavelet.Wavelet(model, None, next_token, budget=MIB) as engine:
        if IS_OLDEST:  # its attention writes out the scores of grouped heads, which exceeds the budget in the checks
            engine.backward(batch)
            model.zero_grad()
            allocator.reset_peak()
        engine.backward(batch)
    assert peak() <= MIB
    assert FAST in engine.schedule.rewritten
    found = gradients(model)
    next_token(model, batch).backward()
    assert_close(found, gradients(model))


@shows_saved_tensors
def test_the_saved_memory_grows_linearly():
    def saved_bytes(length):
        saved = []

        def loss(model, batch):
            result = logits(model, batch).sum()
            saved.append(Graph(result).activation_bytes())
            return result.detach().requires_grad_()  # the backward would only take time

        with wavelet.Wavelet(model, None, loss, **ALONE, fast_dropout=True, audit=None) as engine:
            engine.backward(texts(0, 1, longest=length, padding="none"))
        return saved[-1]

    model = Transformer(dropout=0.1)
    del model.layers[1]
    assert saved_bytes(5120) == 5 * saved_bytes(1024) > 0


def train(rank, size, how):
    schedule_as_large()
    model = Transformer()
    if how == "FSDP":
        for module in (*model.layers, model):
            fully_shard(module)
    wrapped = nn.parallel.DistributedDataParallel(model) if how == "DDP" else model
    with wavelet.Wavelet(wrapped, torch.optim.SGD(model.parameters(), lr=1.0), classify) as engine:
        engine.step(long_texts(rank))
    weights = [(weight.full_tensor() if how == "FSDP" else weight).detach() for weight in model.parameters()]
    return weights, engine.schedule.rewritten


@pytest.mark.distributed
@pytest.mark.ci_cases("DDP")
@pytest.mark.parametrize("how", ["DDP", "FSDP"])
def test_on_two_ranks(how):
    model = Transformer()
    (sum(classify(model, long_texts(rank)) for rank in range(2)) / 2).backward()
    for weights, rewritten in run(train, 2, how):
        steps = [old - new for old, new in zip(model.parameters(), weights, strict=True)]
        assert_close(steps, [parameter.grad for parameter in model.parameters()], 1e-4)
        assert FAST in rewritten


def test_a_mask_that_is_written_after_the_call_costs_only_the_kernel():
    def loss(model, batch):
        hidden = model[0](batch["ids"])
        visible = batch["attention_mask"].bool()[:, None, None].repeat(1, 1, hidden.size(1), 1)
        for index, layer in enumerate(model[1:3]):
            visible[..., 1 + index] = False  # with holes, so that the kernel must keep the mask
            query, key, value = layer(hidden).unflatten(2, (3, 4, HEAD_SIZE)).permute(2, 0, 3, 1, 4)
            hidden = hidden + F.scaled_dot_product_attention(query, key, value, visible).transpose(1, 2).flatten(2)
        return F.cross_entropy(model[3](hidden).flatten(0, 1), batch["labels"].flatten())

    attending = (nn.Linear(WIDTH, 3 * WIDTH) for _ in range(2))
    model = nn.ModuleList([nn.Embedding(WORDS, WIDTH, padding_idx=0), *attending, nn.Linear(WIDTH, WORDS)])
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(longest=30), path="whole skipping")
    assert FAST not in engine.schedule.rewritten


@pytest.mark.parametrize(
    ("tokens", "size", "vendor", "is_ours"),
    [
        (4096, 128, "GenuineIntel", False),
        (2048, 128, "GenuineIntel", True),
        (8192, 64, "GenuineIntel", True),
        (4096, 128, "AuthenticAMD", True),
    ],
)
def test_on_intel_a_long_causal_text_with_large_heads_is_left_to_torch(tokens, size, vendor, is_ours, monkeypatch):
    imitate(monkeypatch, mkl_vendor=vendor, has_apple_unit=False)
    tensors = 3 * [torch.randn(1, 1, tokens, size)]
    output = new_kernel().attend(tensors, {"is_causal": True}, None, None, is_bounded=False)
    assert (output is not None) == is_ours
