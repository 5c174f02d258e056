"""An unedited script under an asynchronous rule has the serial oracle's weights, whatever it does between its steps."""

import copy
import gc
import io
import warnings
import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import destroy_process_group

import wavelet
from tests.exchange import ranks
from tests.support import models
from wavelet.integrations.summary import SUMMARY

from .scripts import RULES, Oracle, Script, adam, assert_close, momentum, network

pytestmark = pytest.mark.distributed


def summary():
    return "\n".join(SUMMARY._lines())


def train_beyond_a_resync(rank, size, rule):
    SUMMARY.report()
    with wavelet.patch(update=rule):
        script = Script().train(70)
        weights = script.weights()
    assert f"Update: not DDP's, but the {rule} rule, in 70 steps\n  69 overlapped" in summary()
    return weights


@pytest.mark.parametrize("size", [1, 2, 3])
def test_each_rule_is_the_oracles(size):
    found = ranks.run_all(train_beyond_a_resync, size, [(rule,) for rule in RULES])
    for rule, by_rank in zip(RULES, found, strict=True):
        assert_close(by_rank[0], Oracle(rule, size).train(70).weights())
        models.assert_same(by_rank[0], by_rank[-1])


@pytest.mark.parametrize("rule", RULES)
def test_so_it_is_without_a_process_group(rule):
    assert_close(train_beyond_a_resync(0, 1, rule), Oracle(rule, 1).train(70).weights())


def read_after_each_step(rule, size):
    script, oracle = Script(), Oracle(rule, size)
    for _ in range(5):
        script.train(1), oracle.train(1)
        if dist.get_rank() == 0:
            assert_close(list(script.model.state_dict().values())[:2], oracle.weights()[:2])
            assert_close(script.optimizer.state_dict()["state"], oracle.serial.newest[1].state_dict()["state"])
    assert dist.get_rank() or "test_rules.py" in summary().split("4 did not, since ")[-1]
    return script, oracle


def evaluate_and_pickle(rule, size):
    script, oracle = Script().train(4), Oracle(rule, size).train(4)
    inputs, newest = torch.ones(2, 8), copy.deepcopy(script.train(1).model).eval()
    assert_close(models.trained_weights(newest), oracle.train(1).weights())
    script.train(1)
    with torch.no_grad():
        found = script.wrapped.eval()(inputs)
        assert_close(found, copy.deepcopy(script.model)(inputs))
    script.wrapped.train()
    torch.save(script.train(1).model, file := io.BytesIO())
    loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    assert_close(models.trained_weights(loaded), oracle.train(2).weights())
    return script.train(3), oracle.train(3)


def accumulate_with_ddps_options(rule, size):
    options = {"static_graph": True, "gradient_as_bucket_view": True}
    plain = models.mlp(dropout=0.0, norm=False)
    oracle = Oracle(rule, size, model=plain).train(5)
    return Script(model=plain, **options).train(5, num_parts=3), oracle


def schedule_the_rate_and_keep_the_gradients(rule, size):
    def set_rate(number, optimizer):
        optimizer.param_groups[0]["lr"] = 0.05 * 0.8**number

    script = Script(momentum)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.8)
    for _ in range(6):
        script.backward()
        before = [weight.grad.clone() for weight in script.model.parameters()]
        script.optimizer.step()
        scheduler.step()
        models.assert_same([weight.grad for weight in script.model.parameters()], before)
        script.optimizer.zero_grad(set_to_none=False)
    return script, Oracle(rule, size, momentum, before_step=set_rate).train(6)


def step_with_a_closure_and_hooks(rule, size):
    script, seen = Script(), []
    script.train(1)
    script.optimizer.register_step_pre_hook(lambda *_: seen.append("before"))
    script.optimizer.register_step_post_hook(lambda *_: seen.append(script.weights()))
    oracle = Oracle(rule, size).train(1)
    for _ in range(3):
        assert script.optimizer.step(closure=script.backward) > 0
        script.optimizer.zero_grad()
        assert_close(seen.pop(), oracle.train(1).weights())
    assert seen == ["before"] * 3
    return script, oracle


def call_the_model_first_in_a_closure(rule, size):
    script = Script()
    for _ in range(3):
        script.optimizer.step(script.backward)
        script.optimizer.zero_grad()
    return script, Oracle(rule, size).train(3)


def step_with_a_subclass(rule, size):
    class Own(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    oracle = Oracle(rule, size, momentum).train(5)
    return Script(lambda weights: Own(weights, 0.05, momentum=0.5)).train(5), oracle


def write_between_steps(rule, size):
    """The forwards get masked weights too."""
    script, seen = Script(), []
    script.model.register_forward_pre_hook(lambda model, _: seen.append(next(model.parameters())[0].abs().max().item()))
    for _ in range(5):
        next(script.model.parameters()).data[0] = 0
        script.train(1)
    assert seen == [0] * 5
    return script, script


def write_a_rounding_error_on_one_rank(rule, size):
    script = Script().train(3)
    if dist.get_rank() == 0:
        next(script.model.parameters()).data.mul_(1 + 1e-6)
    return script.train(4), Oracle(rule, size).train(7)


def save_and_load_after_a_forward_without_a_step(rule, size):
    script, oracle = Script().train(3), Oracle(rule, size).train(3)
    script.wrapped(torch.ones(2, 8))
    saved = copy.deepcopy(script.model.state_dict())
    assert_close(list(saved.values())[:2], oracle.weights()[:2])
    assert_close(script.train(2).weights(), Oracle(rule, size).train(5).weights())
    script.wrapped(torch.ones(2, 8))
    script.model.load_state_dict(saved)
    return script, oracle


def clear_the_state(rule, size):
    script, oracle = Script().train(3), Oracle(rule, size).train(3)
    assert len(script.optimizer.state) == len(oracle.weights())
    script.optimizer.state.clear()
    oracle.serial.newest[1].state.clear()
    oracle.serial.flush()
    return script.train(3), oracle.train(3)


def add_a_group(rule, size):
    def first_half(weights):
        return momentum(list(weights)[:4])

    script, oracle = Script(first_half).train(3), Oracle(rule, size, first_half).train(3)
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.optimizer.add_param_group({"params": list(script.model.parameters())[4:], "lr": 0.0})
    script.train(2)
    assert len(script.optimizer.state_dict()["state"]) == len(oracle.weights())
    return script, oracle


def wrap_again(rule, size):
    script = Script().train(2)
    script.wrapped = nn.parallel.DistributedDataParallel(script.model)
    return script.train(5), Oracle(rule, size).train(7)


def write_before_a_step(rule, size):
    script, oracle = Script().train(3), Oracle(rule, size).train(3)
    script.backward()
    list(script.model.parameters())[-1].data.add_(1)  # which changes no gradient of a cross-entropy
    script.optimizer.step()
    script.optimizer.zero_grad()
    for weights in oracle.serial.copies:
        weights[-1].data.add_(1)
    return script.train(3), oracle.train(4)


def load_a_checkpoint(rule, size):
    script, oracle = Script().train(3), Oracle(rule, size).train(3)
    saved = copy.deepcopy((script.model.state_dict(), script.optimizer.state_dict()))
    script.train(2)
    script.optimizer.load_state_dict(saved[1])
    script.model.load_state_dict(saved[0])
    oracle.serial.flush()
    next(oracle._batches), next(oracle._batches)
    with pytest.warns(wavelet.ExchangeWarning, match=f"the {rule} rule starts afresh"):
        script.train(4)
    return script, oracle.train(4)


def unfreeze_a_layer(rule, size):
    """DDP cannot do that, but a single process can. The rule begins anew, and loses no update."""
    model = network()
    model[0].requires_grad_(False)
    script, oracle = Script(momentum, copy.deepcopy(model)), Oracle(rule, size, momentum, model)
    script.train(3), oracle.train(3)
    script.model.requires_grad_(True)
    script.optimizer.param_groups[0]["lr"] = 0.0
    assert_close(script.train(2).weights(), oracle.weights())
    script.optimizer.param_groups[0]["lr"] = 0.05
    assert not torch.equal(script.train(1).weights()[0], oracle.weights()[0])
    return oracle, oracle


def use_a_scaler(rule, size, **options):
    script, oracle = Script(lambda weights: adam(weights, **options)), Oracle(rule, size)
    scaler = torch.amp.GradScaler("cpu", 16.0)
    for step in range(6):
        overflow = torch.inf if (step, dist.get_rank()) == (2, 1) else 1
        scaler.scale(overflow * models.loss(script.wrapped, next(script.batches))).backward()
        scaler.step(script.optimizer)
        scaler.update()
        script.optimizer.zero_grad()
    assert scaler.get_scale() == 8
    next(oracle.train(2)._batches)
    return script, oracle.train(3)


def use_a_scaler_with_a_fused_step(rule, size):
    return use_a_scaler(rule, size, fused=True)


def compile_the_model(rule, size):
    script = Script()
    script.wrapped = torch.compile(script.wrapped, backend="eager")
    return script.train(5), Oracle(rule, size).train(5)


def fork_a_loader(rule, size):
    script, oracle = Script().train(3), Oracle(rule, size).train(3)
    loader = torch.utils.data.DataLoader([0], num_workers=1, collate_fn=lambda _: script.weights())
    loader.multiprocessing_context = "fork"
    assert_close(next(iter(loader)), oracle.weights())
    return script.train(2), oracle.train(2)


SCENARIOS = (
    *(
        read_after_each_step,
        evaluate_and_pickle,
        accumulate_with_ddps_options,
        schedule_the_rate_and_keep_the_gradients,
    ),
    *(step_with_a_closure_and_hooks, step_with_a_subclass, write_between_steps, write_before_a_step, load_a_checkpoint),
    *(call_the_model_first_in_a_closure, write_a_rounding_error_on_one_rank, clear_the_state, add_a_group),
    *(save_and_load_after_a_forward_without_a_step, wrap_again),
    *(unfreeze_a_layer, use_a_scaler, use_a_scaler_with_a_fused_step, compile_the_model, fork_a_loader),
)


def play(rank, size, scenario):
    for rule in RULES:
        with wavelet.patch(update=rule):
            script, oracle = scenario(rule, size)
            assert_close(script.weights(), wanted := oracle.weights())
        assert_close(script.weights(), wanted)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_the_script_keeps_its_step(scenario):
    ranks.run(play, 2, scenario)


def end_and_go_on(rank, size):
    with wavelet.patch(update="neighbour"):
        script = Script().train(3)
    assert {type(weight) for weight in script.model.parameters()} == {nn.Parameter}
    assert_close(script.weights(), Oracle("neighbour", size).train(3).weights())
    assert not script.optimizer._optimizer_step_pre_hooks
    return script.train(3).weights()


def test_after_the_patch_ddp_averages_again():
    models.assert_same(*ranks.run(end_and_go_on, 2))


def train_several_models(rank, size):
    with wavelet.patch(update="delayed"):
        first = weakref.ref(Script().train(2).model)
        script = Script().train(3)
        gc.collect()
        assert first() is None
        before, script.optimizer = script.optimizer, torch.optim.SGD(script.model.parameters(), 0.0)
        assert_close(script.train(2).weights(), Oracle("delayed", size).train(3).weights())
        script.optimizer = before
        with pytest.raises(ValueError, match="two optimizers update the same weight"):
            script.train(1)


def test_a_dropped_model_is_freed_and_a_new_optimizer_takes_over():
    ranks.run(train_several_models, 2)


def destroy_the_group():
    warnings.simplefilter("error", wavelet.ExchangeWarning)
    dist.init_process_group("gloo")
    wavelet.patch(update="neighbour")
    script = Script().train(3)
    destroy_process_group()
    assert {type(weight) for weight in script.model.parameters()} == {nn.Parameter}
    assert_close(script.weights(), Oracle("neighbour", 2).train(3).weights())


def test_the_last_update_outlives_the_process_group():
    assert "Traceback" not in ranks.command(function=destroy_the_group)
