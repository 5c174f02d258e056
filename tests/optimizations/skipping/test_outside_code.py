"""The fast path beside code that it cannot see into: compiled functions, higher-order operators and extensions."""

import ctypes
import io
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import wavelet
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, assert_plain, classify, gradients, logits, pooled, texts

from .test_skipping import WHOLE, Doubled

COMPILED = "because the loss calls a compiled function"


@pytest.fixture(autouse=True)
def _nothing_is_compiled_yet():
    torch.compiler.reset()


def compiled(function, **options):
    """Returns the compiled function, and a list that grows whenever its graph runs."""
    runs = Log()

    def backend(graph, _inputs):
        return lambda *arguments: runs.append(None) or graph(*arguments)

    return torch.compile(function, backend=backend, dynamic=True, **options), runs


def gated(features):
    return F.silu(features) * features


@pytest.mark.parametrize("fullgraph", [False, True])
@pytest.mark.parametrize(("options", "path"), [({}, "split trimmed"), (WHOLE, "whole")])
def test_a_compiled_function_runs_compiled_and_nothing_is_skipped(options, path, fullgraph):
    function, runs = compiled(gated, fullgraph=fullgraph)

    def loss(model, batch):
        return F.cross_entropy(function(pooled(model, batch)), batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in range(2):
            runs.clear()
            assert_plain(engine, model, loss, texts(seed), path=path)
            assert len(runs) == engine.schedule.microbatches + 1  # the plain loop has run too
            assert COMPILED in engine.schedule.reason


def test_a_model_without_tokens_repeats_one_batch_and_then_keeps_torchs_dropout():
    (function, runs), calls = compiled(gated), Log()

    def loss(model, batch):
        calls.append(None)
        return function(model(batch)).mean()

    model, batch = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.5)), torch.randn(6, 8)
    torch.manual_seed(0)
    with wavelet.Wavelet(model, None, loss, microbatches=1, fast_dropout=True) as engine:
        for _ in range(3):
            engine.backward(batch)
    assert (len(runs), len(calls)) == (3, 5)  # the two more are the audit's plain loop and the attempt that fails
    found = gradients(model)
    torch.manual_seed(0)
    for _ in range(3):
        loss(model, batch).backward()
    assert_close(found, gradients(model))


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("options", [WHOLE, {"microbatches": 1, "fast_dropout": True}])
def test_a_compiled_function_that_appears_in_a_checkpointed_block(options, reentrant):
    functions = [gated, torch.compile(gated, backend="aot_eager", dynamic=True)]

    def loss(model, batch):
        features = checkpoint(functions[0], pooled(model, batch), use_reentrant=reentrant)
        return F.cross_entropy(F.dropout(features, 1e-9), batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping" if options is WHOLE else "whole")
        assert "fast dropout" in engine.schedule.rewritten
        del functions[0]
        assert_plain(engine, model, loss, texts(), path="whole")
    assert not engine.schedule.rewritten
    assert (COMPILED in engine.schedule.reason) == (options is WHOLE)


def test_tokens_are_skipped_where_compilation_is_turned_off():
    (function, runs), disabled = compiled(gated), torch.compiler.disable(gated)

    def loss(model, batch):
        return F.cross_entropy(disabled(function(pooled(model, batch))), batch["classes"])

    model = Text()
    with torch.compiler.set_stance("force_eager"), wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert not runs


def test_a_resumed_run_skips_once_the_function_is_no_longer_compiled():
    function, _ = compiled(gated)

    def loss(model, batch):
        return F.cross_entropy(function(pooled(model, batch)), batch["classes"])

    model, file = Text(), io.BytesIO()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole")
        torch.save(engine.state_dict(), file)
    function = gated
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        engine.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
        assert_plain(engine, model, loss, texts(), path="whole skipping")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "the loss uses the higher-order operator cond"),
        (WHOLE, "the loss uses the higher-order operator cond"),
        ({"microbatches": 1, "fast_dropout": True}, "the options ask for whole batches"),
    ],
    ids=["default", "skipping", "fast dropout"],
)
def test_a_higher_order_operator_runs_as_in_the_plain_loop(options, expected):
    def loss(model, batch):
        features = pooled(model, batch)
        features = torch.cond(features.sum() > 0, lambda x: x.sin(), lambda x: x.cos(), (features,))
        return F.cross_entropy(features, batch["classes"])

    model, reasons = Text(), []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in range(2):
            assert_plain(engine, model, loss, texts(seed), path="whole")
            reasons.append(engine.schedule.reason)
    assert "raised" not in "".join(reasons)
    assert expected in reasons[0]


def test_selective_checkpointing_is_split_and_skips():
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.mm.default])

    def loss(model, batch):
        features = checkpoint(pooled, model, batch, use_reentrant=False, context_fn=contexts)
        return F.cross_entropy(features, batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")


class Copied(torch.autograd.Function):
    """Reads its input as a C++ kernel does: by its address, which no ``__torch_function__`` is asked for."""

    @staticmethod
    def forward(ctx, features):
        result = torch.empty(features.shape)
        with torch._C.DisableTorchFunction():
            address = features.data_ptr()
            if not address:
                pytest.fail("a kernel would read a null pointer")
            ctypes.memmove(result.data_ptr(), address, result.nbytes)
        return result

    backward = staticmethod(lambda _, gradient: gradient)


@pytest.mark.parametrize(("alias", "path"), [(None, "whole skipping"), (Copied.apply, "whole")])
def test_an_extension_never_gets_the_address_of_a_deferred_tensor(alias, path):
    def loss(model, batch):
        return F.cross_entropy((alias or Copied.apply)(logits(model, batch))[:, 0], batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path=path)


def test_other_threads_apply_custom_functions_and_checkpoints_meanwhile():
    slopes = []

    def elsewhere():
        leaf = torch.ones((), requires_grad=True)
        checkpoint(lambda value, factor: Doubled.apply(value) * factor, leaf, use_reentrant=False, factor=3).backward()
        slopes.append(leaf.grad.item())

    def loss(model, batch):
        thread = threading.Thread(target=elsewhere)
        thread.start()
        thread.join()
        return contrastive(model, batch)

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert set(slopes) == {6}


def test_the_default_generator_is_a_generator_during_a_forward():
    def loss(model, batch):
        generators.append(torch.random.default_generator)
        return classify(model, batch) * torch.rand((), generator=generators[-1])

    model, generators = Text(dropout=0.3), Log()
    with wavelet.Wavelet(model, None, loss) as engine:
        torch.manual_seed(0)
        engine.backward(texts())
    assert all(generator is torch.default_generator for generator in generators)
    assert "raised" not in engine.schedule.reason
    found = gradients(model)
    torch.manual_seed(0)
    loss(model, texts()).backward()
    assert_close(found, gradients(model))
