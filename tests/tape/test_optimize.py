"""The public functions, and what an optimized model keeps being."""

import copy
import gc
import inspect
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils import checkpoint

import wavelet
from tests.support.optimized import unpatch_torch
from wavelet._utils._torch.patches import PATCHES
from wavelet.batch import cost

from .models import (
    BATCH,
    IDS,
    LABELS,
    MASK,
    Encoder,
    assert_close,
    assert_same,
    bert,
    gradients,
    llama,
    of_all,
    of_real,
    run,
    update,
)


def test_a_loop_trains_as_before_and_its_code_runs_once_for_each_batch():
    def program(model):
        calls, losses = [], []
        model.head.register_forward_hook(lambda *_: calls.append(None))
        for step in range(6):
            outputs = run(model)
            loss = F.cross_entropy(outputs.mT, LABELS) + (of_all(outputs) if step == 4 else 0)
            loss.backward()
            losses.append(loss.detach())
            update(model)
        return len(calls), losses, dict(model.named_parameters())

    assert assert_same(program).replays.total() == 1


def test_the_model_is_changed_in_place_and_keeps_its_class_its_state_and_its_signature():
    model = Encoder()
    before = type(model), list(model.state_dict()), inspect.signature(model.forward), repr(model)
    assert wavelet.optimize(model) is model
    assert (type(model), list(model.state_dict()), inspect.signature(model.forward), repr(model)) == before


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_has_the_options_and_counts_by_itself(clone):
    model = wavelet.optimize(Encoder(), fast_attention=False)
    wanted = of_real(run(model))
    other = clone(model)
    assert wavelet.savings(other).forwards == 0
    assert torch.equal(of_real(run(other)), wanted)
    assert wavelet.savings(other) == wavelet.savings(model)


def test_undoing_restores_the_model_and_then_torch():
    def patched():
        return nn.Module._call_impl, dict(vars(checkpoint)), vars(torch._C.ScriptFunction)["__call__"]

    unpatch_torch()
    model = Encoder()
    before, attributes, wanted = patched(), set(vars(model)), run(model)
    outputs = run(wavelet.optimize(model))
    assert wavelet.unoptimize(model) is model
    assert set(vars(model)) == attributes
    assert torch.equal(run(model), wanted)
    assert PATCHES["tape"].is_installed, "a custom function might still get the lazy tensor"
    assert_close(outputs, wanted)
    del outputs
    assert patched() == before


def test_an_interrupt_leaves_nothing_behind():
    def interrupt(*_):
        raise KeyboardInterrupt

    model, thresholds = wavelet.optimize(Encoder()), gc.get_threshold()
    with pytest.raises(KeyboardInterrupt):
        model(IDS, MASK, interrupt)
    assert gc.get_threshold() == thresholds
    assert not torch.overrides.has_torch_function([IDS])
    assert type(nn.Linear(11, 3)(MASK.float()[None])) is torch.Tensor
    of_real(run(model))
    assert wavelet.savings(model).forwards == 2


def test_a_submodule_that_is_called_directly_is_optimized():
    def program(model):
        return gradients(model, of_real(model.model(IDS, MASK).last_hidden_state))

    assert_same(program, llama, replays=False)


def test_the_savings_count_what_the_profiler_sees_and_name_the_line_of_a_replay():
    def multiplications(model):
        with torch.profiler.profile(with_flops=True) as profile:
            of_real(run(model))
        return sum(event.flops for event in profile.key_averages() if event.key in ("aten::mm", "aten::addmm")) // 2

    model = Encoder()
    plain = multiplications(model)
    computed = multiplications(wavelet.optimize(model))
    savings = wavelet.savings(model)
    assert (savings.plain_multiplications, savings.multiplications) == (plain, computed)
    assert "Linear layers: 61% of the plain loop's multiplications" in str(savings)

    line = inspect.currentframe().f_lineno + 1
    run(model).median()
    later = wavelet.savings(nn.Sequential(model))
    assert dict(later.replays) == {("median", __file__, line): 1}
    assert f"  1 for median at {__file__}:{line}" in str(later)
    assert later.multiplications == computed + later.repeated_multiplications + plain
    assert not savings.replays


def test_a_tiny_model_is_left_to_torch(monkeypatch):
    monkeypatch.setattr(cost, "MIN_WORK", 1.5e6)
    model = Encoder(dropout=0.5)
    results = []
    for prepare in (lambda model: model), wavelet.optimize:
        torch.manual_seed(0)
        results.append(run(prepare(model)))
    assert torch.equal(*results)
    assert (wavelet.savings(model).forwards, wavelet.savings(model).unoptimized.total()) == (0, 1)


def test_with_all_switches_off_the_bits_are_torchs():
    names = "skip", "fast_dropout", "fast_attention", "fast_products", "channels_last"
    assert_same(
        lambda model: gradients(model, of_real(run(model))),
        lambda: Encoder(dropout=0.3),
        tolerance=0,
        **dict.fromkeys(names, False),
    )


@pytest.mark.parametrize("whole", [False, True])
def test_compiled_code_is_left_to_the_compiler(whole):
    def program(model):
        torch.compiler.reset()
        if whole:
            compiled = torch.compile(model, backend="aot_eager", fullgraph=True)
            return gradients(model, of_real(run(compiled)) + of_real(run(model)))
        model.layers[1].compile(backend="aot_eager")
        return gradients(model, torch.compile(of_all, backend="aot_eager")(run(model)))

    assert_same(program)
    torch.compiler.reset()


def test_generation_gives_torchs_tokens():
    def program(model):
        tokens = model.eval().generate(IDS.flip(1), attention_mask=MASK.flip(1), max_new_tokens=3, do_sample=False)
        return tokens, model(**BATCH).loss

    assert_same(program, llama, replays=False)


def test_sampling_in_training_mode_is_left_to_torch():
    model = wavelet.optimize(llama().train())
    model.generate(IDS.flip(1), attention_mask=MASK.flip(1), max_new_tokens=3, min_new_tokens=3)
    (cause,) = wavelet.savings(model).unoptimized
    assert (wavelet.savings(model).forwards, "generation" in cause) == (0, True)


def test_a_loss_module_that_takes_texts_leaves_the_decision_to_its_model(monkeypatch):
    class Tokenizing(nn.Module):
        def __init__(self):
            super().__init__()
            self.encoder = Encoder()

        def forward(self, texts, labels):
            return of_real(run(self.encoder)) * labels.sum()

    monkeypatch.setattr(cost, "MIN_WORK", 2000)  # so that the tokens are enough, and the labels are not
    assert_same(lambda loss: gradients(loss, loss([["a question"], ["an answer"]], torch.ones(1))), Tokenizing)


@pytest.mark.parametrize("read", [of_real, of_all])
@pytest.mark.parametrize("pin_memory", [False, True])
def test_activations_that_torch_offloads_skip(read, pin_memory):
    def program(model):
        with torch.autograd.graph.save_on_cpu(pin_memory):
            loss = read(run(model))
        return gradients(model, loss)

    assert (assert_same(program, replays=read is of_all).computed < 1) == (read is of_real)


def test_other_hooks_for_saved_tensors_are_not_called_checkpointing():
    model = wavelet.optimize(Encoder())
    with torch.autograd.graph.saved_tensors_hooks(torch.clone, torch.clone):
        run(model)
    (cause,) = wavelet.savings(model).unskipped
    assert "offloading" in cause


@pytest.mark.parametrize("place", ["call", "configuration"])
def test_attention_weights_that_are_asked_for_have_their_gradient(place):
    def program(model):
        model.config.output_attentions = place == "configuration"
        outputs = model(IDS, MASK, **({"output_attentions": True} if place == "call" else {}))
        gradients = torch.autograd.grad(outputs.logits.sum(), outputs.attentions)
        return gradients, model(IDS, MASK, output_attentions=False).logits

    assert_same(program, lambda: bert(attn_implementation="eager"), replays=False)


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: wavelet.optimize(print), TypeError, "must be a torch.nn.Module"),
        (lambda: wavelet.optimize(Encoder(), audit=0), ValueError, "audit must be a number"),
        (lambda: wavelet.optimize(Encoder(), audit="auto"), ValueError, "audit must be a number"),
        (lambda: wavelet.optimize(Encoder(), skip="no"), TypeError, "skip must be True or False"),
        (lambda: wavelet.savings(Encoder()), ValueError, "is not optimized"),
    ],
)
def test_a_bad_argument_is_refused(call, error, message):
    with pytest.raises(error, match=message):
        call()


def test_a_model_with_uninitialized_or_no_weights_runs():
    for model in nn.Sequential(nn.LazyLinear(3)), nn.Sequential(nn.ReLU()):
        assert wavelet.optimize(model)(torch.ones(2, 4, 3)).shape == (2, 4, 3)
