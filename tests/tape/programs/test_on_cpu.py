"""On a CPU a program does the work of the tape's rules, with their dropout masks."""

from unittest import mock

import pytest
import torch

import wavelet
from wavelet._utils._torch import dynamo
from wavelet.devices.attention.native import native_attention
from wavelet.tape.programs import blocks
from wavelet.tape.programs.stacks import PATIENCE
from wavelet.testing import as_large_model

from .pairs import CPU, Pair, batch_of, before_programs, gradient_of, model_of, own_loss

pytestmark = pytest.mark.skipif(native_attention() is None, reason="programs need the compiled attention")


def beside_the_tape(family, precision="float32", **options):
    pair = Pair(model_of(family, dropout=0.2, num_hidden_layers=4, device=CPU, **options), precision)
    before_programs(pair.plain)
    return pair


def assert_same_bits(pair):
    """Only a norm of each head may sum its gradient in another order."""
    found, wanted = map(gradient_of, (pair.optimized, pair.plain))
    differing = [name for name in wanted if not torch.equal(found[name], wanted[name])]
    assert all(name.endswith(("q_norm.weight", "k_norm.weight")) for name in differing), differing


@pytest.mark.parametrize(
    ("family", "precision", "options"),
    [
        ("bert", "float32", {}),
        ("bert", "bf16", {}),
        ("llama", "float32", {"lora": True}),
        ("llama", "bf16", {"use_cache": True}),
        ("qwen3", "float32", {}),
        ("modernbert", "float32", {}),
    ],
)
def test_the_bits_and_the_work_are_the_tapes(family, precision, options):
    pair = beside_the_tape(family, precision, **options)
    for seed in range(3):
        pair.step(batch_of(family, seed, side="left" if family == "llama" else "right", device=CPU))
        assert_same_bits(pair)
    ours, tapes = pair.savings, wavelet.savings(pair.plain)
    assert ours.programs["packed"] >= 4, ours  # the first forward learns which layers wait
    assert not tapes.programs
    assert (ours.multiplications, ours.kernels) == (tapes.multiplications, tapes.kernels)
    assert ours.other_multiplications == tapes.other_multiplications != {}


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointed_blocks(reentrant):
    pair = beside_the_tape("bert")
    for model in pair.models:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    for seed in range(3):
        pair.step(batch_of("bert", seed, device=CPU))
        assert_same_bits(pair)
    assert bool(pair.savings.programs) != reentrant


def test_a_replay_has_the_forwards_masks():
    def with_padding(model, batch):
        outputs = model(**batch, output_hidden_states=True)
        return outputs.loss + outputs.hidden_states[3][..., 0].square().mean()

    pair = beside_the_tape("bert")
    for loss in own_loss, own_loss, with_padding:
        pair.step(batch_of("bert", 0, device=CPU), loss)
    assert pair.savings.programs["packed"] == 4
    assert pair.savings.replays.total() == 1


def test_an_audit_compares_a_program_with_torch():
    pair = Pair(model_of("llama", num_hidden_layers=4, device=CPU), audit=1)
    for seed in range(2):
        pair.step(batch_of("llama", seed, device=CPU))
    assert pair.savings.programs["packed"] >= 2


def test_programs_begin_once_enough_modules_have_been_called():
    model, batch = wavelet.optimize(model_of("bert", num_hidden_layers=4, device=CPU)), batch_of("bert", 0, device=CPU)
    num_modules = len(list(model.bert.encoder.layer.modules())) - 1
    with as_large_model(), mock.patch.object(PATIENCE, "modules_on_cpu", 5 * num_modules):
        with mock.patch.object(dynamo.GuardedForward, "trace") as trace:
            for _ in range(5):
                own_loss(model, batch)
        assert not trace.called
        assert "repeated blocks" not in str(wavelet.savings(model))
        own_loss(model, batch)
    assert wavelet.savings(model).programs == {"packed": 2}


def test_a_resumed_engine_has_programs_where_it_would_have_had_them():
    model, batch = model_of("bert", num_hidden_layers=4, device=CPU), batch_of("bert", 0, device=CPU)
    num_modules = len(list(model.bert.encoder.layer.modules())) - 1
    with as_large_model(), mock.patch.object(PATIENCE, "modules_on_cpu", 3 * num_modules):
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), own_loss) as engine:
            for _ in range(3):
                engine.step(batch)
            state = engine.state_dict()
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), own_loss) as engine:
            engine.load_state_dict(state)
            with mock.patch.object(blocks, "run_on_cpu", side_effect=blocks.run_on_cpu) as run:
                engine.step(batch)
    assert run.called
