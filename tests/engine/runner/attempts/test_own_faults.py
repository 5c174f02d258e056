"""An error in Wavelet's own code is raised in tests. For users the batch runs plainly, and the loss is not blamed."""

import warnings

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

import wavelet
from tests.exchange.ranks import run_all
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.refusals import watch_codes
from tests.support.texts import Text, assert_close, assert_plain, classify, logits, next_token, schedule_as_large, texts
from wavelet.decisions.faults import RAISE_FAULTS
from wavelet.decisions.refusal import Code, Feature

FAULT = r"Wavelet's own code raised TypeError .* in wavelet\.\S+, line \d+\. The fault is Wavelet's"
PLACES = {
    "gradient check": ("optimizations.microbatches.check.norm_of", next_token, {}),
    "check for skipping": ("optimizations.skipping.skipper.operators_of", next_token, {}),
    "handler of an operator": ("optimizations.skipping.token_wise.Storage", contrastive, {}),
    "verification of a microbatch": ("engine.runner.attempts.forward_verification.read_terms", next_token, {}),
    "verification of skipping": (
        "engine.runner.attempts.forward_verification.ForwardVerification.require_same_buffers",
        contrastive,
        {},
    ),
    "backward": ("waves.backward.Backward._work_off", next_token, {}),
    "fast dropout": (
        "optimizations.skipping.mode.Rewriting._is_fast",
        contrastive,
        {"microbatches": 1, "fast_dropout": True},
    ),
    "given microbatches": ("optimizations.microbatches.check.norm_of", next_token, {"microbatches": 2}),
    "measurement": ("optimizations.skipping.fast_path.Skipping", next_token, {"budget": "1GiB"}),
    "check of a module": ("engine.runner.inside.independence.learn_placements", contrastive, {"budget": "3MiB"}),
    "microbatch of a module": ("engine.runner.inside.modules.Sizes", contrastive, {"budget": "3MiB"}),
}
"""For each, a name of Wavelet's that becomes None, so that calling it raises; and a loss and options that get there."""


def planted(place, monkeypatch):
    name, loss, options = PLACES[place]
    monkeypatch.setattr(f"wavelet.{name}", None)
    model, batch = (Text(depth=8), texts(size=32)) if "module" in place else (Text(), texts())
    return wavelet.Wavelet(model, None, loss, **options), model, loss, batch


@pytest.mark.parametrize("place", PLACES)
def test_in_tests_it_is_raised(place, monkeypatch):
    engine, _, _, batch = planted(place, monkeypatch)
    with engine, pytest.raises(TypeError, match="'NoneType' object is not callable"):
        engine.backward(batch)


@pytest.mark.parametrize("place", PLACES)
def test_for_users_the_batch_runs_plainly_with_a_warning(place, monkeypatch):
    monkeypatch.delenv(RAISE_FAULTS)
    engine, model, loss, batch = planted(place, monkeypatch)
    with engine, pytest.warns(wavelet.ScheduleWarning, match=FAULT):
        assert_plain(engine, model, loss, batch, path="whole")
    assert "Wavelet's own code raised TypeError" in engine.schedule.reason or "microbatches" in PLACES[place][2]
    assert "the loss raised" not in engine.schedule.reason
    assert (engine.schedule.waves, engine.schedule.rewritten) == (1, ())


def test_a_broken_check_is_not_repeated_for_every_batch(monkeypatch):
    monkeypatch.delenv(RAISE_FAULTS)
    engine, model, loss, batch = planted("check for skipping", monkeypatch)
    codes = watch_codes(monkeypatch)
    with engine:
        with pytest.warns(wavelet.ScheduleWarning, match=FAULT):
            assert_plain(engine, model, loss, batch, path="whole")
        assert_plain(engine, model, loss, batch, path="split trimmed")
    assert codes[Feature.TOKENS] is Code.OWN_FAULT


def test_a_layer_of_torch_that_rejects_a_microbatch_is_the_losss_error(monkeypatch):
    """No frame of the user's is in this traceback: the loss is torch's own function, with a module for the model."""
    model, codes = nn.Sequential(nn.Flatten(0), nn.Linear(16, 1)), watch_codes(monkeypatch)
    with wavelet.Wavelet(model, None, nn.Module.__call__) as engine:
        assert_plain(engine, model, nn.Module.__call__, torch.randn(8, 2), path="whole")
    assert codes[Feature.SPLIT] is Code.RAISED


def test_an_index_beyond_a_trimmed_microbatch_is_the_losss_error(monkeypatch):
    def loss(model, batch):
        return F.cross_entropy(logits(model, batch)[:, position], batch["classes"])

    model, position, codes = Text(), 0, watch_codes(monkeypatch)
    with wavelet.Wavelet(model, None, loss, microbatches=4) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        position = texts()["ids"].size(1) - 1
        assert_plain(engine, model, loss, texts(), path="whole")
    assert codes[Feature.SPLIT] is Code.RAISED


def test_an_error_that_the_plain_loop_has_too_is_raised_without_a_warning(monkeypatch):
    def loss(model, batch):
        return classify(model, batch) + logits(model, batch)[:, 99].sum()

    monkeypatch.delenv(RAISE_FAULTS)
    monkeypatch.setattr("wavelet.safety.checks.probe.Sandbox", None)
    with wavelet.Wavelet(Text(), None, loss) as engine, pytest.raises(IndexError):
        engine.backward(texts())


def sharded(rank, size, name, options):
    """Only rank 1 has the fault. Returns this rank's warnings."""
    schedule_as_large()
    model, batch = Text(depth=3), texts(rank, 48)
    del model.unused
    for module in (*model.layers, model):
        fully_shard(module)
    contrastive(model, batch).backward()
    wanted = [parameter.grad.full_tensor() for parameter in model.parameters()]
    model.zero_grad()
    with pytest.MonkeyPatch.context() as monkeypatch, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", wavelet.ScheduleWarning)
        monkeypatch.delenv(RAISE_FAULTS)
        if rank == 1:
            monkeypatch.setattr(f"wavelet.{name}", None)
        with wavelet.Wavelet(model, None, contrastive, **options) as engine:
            engine.backward(batch)
    assert_close([parameter.grad.full_tensor() for parameter in model.parameters()], wanted)
    return [str(warning.message) for warning in caught if warning.category is wavelet.ScheduleWarning]


@pytest.mark.distributed
def test_under_fsdp_the_other_ranks_go_on_with_the_rank_that_has_the_fault():
    cases = [(PLACES["check for skipping"][0], {}), (PLACES["microbatch of a module"][0], {"budget": "2MiB"})]
    for without_fault, (warning,) in run_all(sharded, 2, cases):
        assert not without_fault
        assert "The fault is Wavelet's" in warning
