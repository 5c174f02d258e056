"""A feature stays off, and says why, on a torch whose private interfaces do not work as Wavelet expects."""

import pytest
import torch
from torch import nn
from torch._dynamo import eval_frame
from torch.utils import checkpoint

import wavelet
from tests.support.networks import Network, assert_trains_plainly
from tests.support.texts import Text, assert_plain, next_token, texts
from tests.support.torch_versions import IS_OLDEST
from wavelet._utils._torch import interception, self_tests, tensors
from wavelet._utils._torch.patches import Patch, wrap_attribute
from wavelet.tools.cli import diagnoses

pytestmark = pytest.mark.usefixtures("fresh_self_tests", "large_models")
VERSION = f"torch {torch.__version__} does not let Wavelet"


def checkpoint_calls_another_generator(monkeypatch):
    """As in torch 2.14, which kept the old name."""
    monkeypatch.setattr(interception, "_NEWER_GENERATOR", "_unused_generator")
    monkeypatch.setattr(checkpoint, "_unused_generator", None, raising=False)


def subclasses_have_their_own_apply(monkeypatch):
    monkeypatch.setattr(checkpoint.CheckpointFunction, "apply", checkpoint.CheckpointFunction.apply)


def the_compiler_asks_elsewhere(monkeypatch):
    monkeypatch.setattr(eval_frame.RunOnlyContext, "__call__", lambda _, function: function)


def pointers_cannot_be_guarded(monkeypatch):
    monkeypatch.delattr(torch._C, "_set_throw_on_mutable_data_ptr")


def the_random_state_is_read_directly(monkeypatch):
    monkeypatch.setattr(torch, "get_rng_state", torch.default_generator.get_state)


def modules_ignore_global_hooks(monkeypatch):
    monkeypatch.setattr(nn.Module, "__call__", lambda module, *args, **kwargs: module.forward(*args, **kwargs))


def storages_have_another_class(monkeypatch):
    monkeypatch.setattr(tensors, "UntypedStorage", type("Unused", (torch.UntypedStorage,), {}))


@pytest.mark.parametrize(
    ("change", "purpose", "path"),
    [
        (checkpoint_calls_another_generator, "intercept activation checkpointing", "split trimmed"),
        (subclasses_have_their_own_apply, "intercept custom autograd functions", "split trimmed"),
        (the_compiler_asks_elsewhere, "notice calls of compiled functions", "split trimmed"),
        (pointers_cannot_be_guarded, "keep extensions from reading", "split trimmed"),
        (the_random_state_is_read_directly, "notice uses of the random state", "whole"),
        (modules_ignore_global_hooks, "notice which modules are called", "whole"),
        (storages_have_another_class, "notice that a weight's memory is freed", "whole"),
    ],
)
def test_a_feature_stays_off_if_its_interface_has_changed(change, purpose, path, monkeypatch):
    change(monkeypatch)
    model = Text(dropout=1e-9)
    with wavelet.Wavelet(model, None, next_token) as engine:
        assert_plain(engine, model, next_token, texts(), path=path)
    assert f"{VERSION} {purpose}" in engine.schedule.reason
    assert not engine.schedule.rewritten
    found = {diagnosis.name: diagnosis for diagnosis in diagnoses._interfaces()}
    assert f"{VERSION} {purpose}" in found["skipping and faster kernels"].sentence
    assert found["microbatches"].status == ("missing" if path == "whole" else "good")


@pytest.mark.parametrize(
    ("owner", "name", "changed", "purpose"),
    [
        (torch._C, "ScriptFunction", type("Unused", (), {"__call__": None}), "notice calls of TorchScript"),
        (torch.Tensor, "_use_count", lambda _: 1, "see which activations a forward keeps"),
    ],
)
def test_channels_last_stays_off_if_its_interface_has_changed(owner, name, changed, purpose, monkeypatch):
    assert self_tests._sees_held_tensors()  # which measures the real torch, once for all tests
    monkeypatch.setattr(owner, name, changed)
    schedule = assert_trains_plainly(Network())
    assert not schedule.rewritten
    assert f"channels-last is off because {VERSION} {purpose}" in schedule.reason


def test_asynchronous_waves_are_refused_if_a_recomputation_would_go_unnoticed(monkeypatch):
    monkeypatch.setattr(checkpoint.CheckpointFunction, "backward", staticmethod(lambda _, slope: (None, None, slope)))
    model = Text()
    with pytest.raises(ValueError, match=r"does not let Wavelet notice when a recomputation begins: use update="):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, update="predicted")


def test_this_torch_passes_under_any_modes_and_keeps_its_random_state():
    state = torch.get_rng_state()
    with torch.inference_mode(), torch.autocast("cpu"), torch.device("meta"), torch.compiler.set_stance("force_eager"):
        assert (
            self_tests.obstacle(self_tests.FAST_PATH + self_tests.CHANNELS_LAST + self_tests.ASYNCHRONOUS_WAVES) == ""
        )
        assert bool(self_tests.obstacle(self_tests.SECOND_WAVE)) == IS_OLDEST
    assert torch.equal(torch.get_rng_state(), state)


def test_a_patch_that_fails_halfway_leaves_torch_as_it_was(monkeypatch):
    monkeypatch.setattr("wavelet._utils._torch.patches.PATCHES", {})

    def install(stack):
        wrap_attribute(stack, torch, "sin", lambda _: None)
        wrap_attribute(stack, torch, "removed_in_this_version", lambda _: None)

    before = torch.sin
    with pytest.raises(KeyError), Patch("broken", install).applied():
        pass
    assert torch.sin is before
