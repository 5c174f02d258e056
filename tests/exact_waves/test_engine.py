"""What happens to an engine's update that is still pending: its timing, memory, saving, ending, and failures."""

import copy
import gc
import math
import multiprocessing
import os
import signal
import time
import warnings
from itertools import product
from pkgutil import resolve_name
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import wavelet
from tests.emulated_cuda import install
from tests.emulated_cuda.worker import skip_without_emulation
from tests.exchange import ranks
from tests.support.logs import Log
from tests.support.models import assert_same
from wavelet._utils._torch import self_tests
from wavelet._utils._torch.patches import PATCHES
from wavelet.devices import allocator
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.steps import _PartialStep as PartialStep
from wavelet.exact_waves.waves import ExactWaves
from wavelet.exchange import AllReduce
from wavelet.exchange.sync.ordered import OrderedAllReduce
from wavelet.exchange.transport.halves import HalvedSum
from wavelet.exchange.transport.transfer import Transfer

from .scenarios import SCENARIOS, Usual, WithoutOptimizations, is_withheld, overlapping

pytestmark = pytest.mark.distributed


def train(scenario, engine, steps):
    for step in steps:
        engine.step(scenario.batch(step))


def weights_after(rank, num_steps, kind=WithoutOptimizations, **options):
    scenario = kind(rank)
    with scenario.engine(**options) as engine:
        train(scenario, engine, range(num_steps))
    return scenario.weights


def watch_the_first_layer(rank, size, name):
    scenario, seen = SCENARIOS[name](rank), Log()
    first = scenario.model[0] if name == "Images" else scenario.model.layers[0]
    last = scenario.weights[-2 if name == "Images" else -4]
    first.register_forward_hook(lambda *_: seen.append(is_withheld(last)))
    with scenario.engine() as engine:
        train(scenario, engine, range(6))
        num_earlier = len(seen)
        train(scenario, engine, [6])
        scenario.verify([engine.schedule])
    assert list(seen)[num_earlier], name
    assert not PATCHES["lookups"].is_installed


def test_the_first_layer_runs_before_the_last_is_updated():
    names = "Skipping", "WithoutOptimizations", "Accumulating", "Microbatches", "Images", "UsedRows"
    ranks.run_all(watch_the_first_layer, 2, [(name,) for name in names])


def measure_peaks(rank, size, sends_early):
    """A rank that is far ahead packs its buckets only after its backward, so both cases are forced for both engines."""
    may_send = OrderedAllReduce._may_send

    def forced(*arguments):
        while sends_early and not may_send(*arguments):
            time.sleep(0.001)
        return sends_early

    @mock.patch.object(OrderedAllReduce, "_may_send", forced)
    def peak(exchange):
        model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(16)))
        optimizer = torch.optim.AdamW(model.parameters())
        with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).sum(), exchange=exchange, waves=1) as engine:
            for step in range(6):
                if step == 3:
                    gc.collect()
                    allocator.reset_peak()
                engine.step(torch.ones(256, 256))
            assert is_withheld(optimizer.param_groups[0]["params"][0]) == (exchange is not None)
        return allocator.pool_stats().peak, sum(weight.nbytes for weight in model.parameters())

    allocator.install_pool()
    (usual, gradient_bytes), (overlapped, _) = peak(None), peak(AllReduce(overlap_forward=True))
    return usual / gradient_bytes, overlapped / gradient_bytes


@pytest.mark.parametrize("size", [2, 3])
def test_it_holds_at_most_one_gradient_more_than_the_default(size):
    for peaks in ranks.run_all(measure_peaks, size, [(True,), (False,)]):
        for usual, overlapped in peaks:
            assert 4 < usual < 6  # the weights, two moments, the gradient and its buckets, but no earlier engine
            assert overlapped <= usual + 1


def bypass_the_lookups(rank, size):
    self_tests.placeholder = lambda *_: torch.zeros(())  # as if assigning to .data no longer copied the dispatch key
    scenario = WithoutOptimizations(rank)
    with scenario.engine() as engine, pytest.warns(wavelet.OptionWarning, match="does not let Wavelet"):
        train(scenario, engine, range(3))
        assert not any(map(is_withheld, scenario.weights))
    assert "does not let Wavelet notice each use of a weight" in engine.schedule.explain()


def test_no_update_is_left_pending_on_a_torch_that_bypasses_the_patch():
    ranks.run(bypass_the_lookups, 2)


def use_another_form(rank, size, is_wrapped, steps_by_hand, options):
    scenario = Usual(rank)
    if is_wrapped:
        scenario.model = nn.parallel.DistributedDataParallel(scenario.model, find_unused_parameters=True)
    by_hand = {"clip_grad_norm": None, "scheduler": None} if steps_by_hand else {}
    with scenario.engine(**by_hand, **options) as engine, warnings.catch_warnings():
        warnings.simplefilter("error", wavelet.OptionWarning)
        for step in range(12):
            (engine.backward if steps_by_hand else engine.step)(scenario.batch(step))
            if steps_by_hand:
                nn.utils.clip_grad_norm_(scenario.weights, scenario.max_norm)
                scenario.optimizer.step()
                scenario.scheduler.step()
            scenario.model.zero_grad()
        assert is_withheld(scenario.weights[4])
        assert (engine.runtime.exchange.num_ranks == 1) == is_wrapped  # or the gradient would travel twice
        assert engine.runtime._core.exact_waves.counts.overlapped >= 9  # all but the first step and a check
    assert engine.schedule.explain().endswith("overlap with the next forward: on")
    assert not any(patch.is_installed for patch in PATCHES.values())
    torch.testing.assert_close(scenario.weights, weights_after(rank, 12, exchange=None), rtol=1e-4, atol=1e-5)


def test_the_waves_run_with_a_ddp_wrapper_and_with_the_loops_own_step():
    ranks.run_all(use_another_form, 2, list(product([False, True], [False, True], [{}, {"microbatches": 2}])))


def compile_and_trace(rank, size):
    """Each tool comes after a step, more often than the compiler would compile a function again."""
    scenario, inputs, lookup = WithoutOptimizations(rank), torch.ones(16), nn.Module.__getattr__
    layer = scenario.model.layers[1].out
    compiled = torch.compile(layer, backend="eager", fullgraph=True)
    summed = torch.compile(lambda weights: sum(weight.sum() for weight in weights), backend="eager", fullgraph=True)

    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, inputs):
            return inputs * self.layer.bias.exp().sum() * self.layer.weight.exp().sum()

    scaled = Scaled()
    with scenario.engine(scheduler=None) as engine:
        train(scenario, engine, range(2))
        traced = torch.fx.symbolic_trace(scaled)
        assert nn.Module.__getattr__ is lookup
        for step in range(2, 22):
            train(scenario, engine, [step])
            assert is_withheld(scenario.weights[4])
            with torch.no_grad():
                if step % 2:
                    assert_same(compiled(inputs), layer(inputs))
                else:
                    assert summed(scenario.weights) == sum(weight.sum() for weight in scenario.weights)
    assert_same(traced(inputs), scaled(inputs))
    assert not any(patch.is_installed for patch in PATCHES.values())


def test_whole_graphs_are_compiled_and_traced_between_steps():
    ranks.run(compile_and_trace, 2)


def replace_the_lookup_meanwhile(rank, size):
    scenario = WithoutOptimizations(rank)
    with scenario.engine() as engine:
        train(scenario, engine, range(2))
        with mock.patch.object(nn.Module, "__getattr__", lambda *_: "another tool's"):
            for weight in scenario.weights:
                weight.sum()
            assert scenario.model.anything == "another tool's"


def test_the_end_of_an_update_leaves_another_tools_patch_alone():
    ranks.run(replace_the_lookup_meanwhile, 2)


def return_from_a_fork(rank, size):
    def leave_shards_behind():
        kept.append(ExactWaves([], None, WaveCounts(), is_borrowed=False, model=torch.nn.Module()))  # as weights do
        kept[0]._transfers.append(mock.Mock(wait=delivered.set))

    context, kept = multiprocessing.get_context("fork"), []
    delivered, process = context.Event(), context.Process(target=leave_shards_behind)
    process.start()
    process.join()
    assert delivered.is_set()


def test_a_forked_rank_delivers_its_last_shards_when_it_returns():
    ranks.run(return_from_a_fork, 1)


def change_the_threads(rank, size):
    class Counting(torch.optim.SGD):
        def step(self):
            counts.append(torch.get_num_threads())

    counts, weights = [], [nn.Parameter(torch.ones(2))]
    torch.set_num_threads(2)
    step = PartialStep(Counting(weights))
    torch.set_num_threads(1)
    step.run()
    assert (counts, torch.get_num_threads()) == ([2], 1)


def test_a_pending_update_has_the_threads_of_its_own_step():
    ranks.run(change_the_threads, 1)


def shard_with_a_group(rank, size):
    scenario = WithoutOptimizations(rank)
    fully_shard(scenario.model)
    scenario.optimizer = torch.optim.SGD(scenario.model.parameters(), 0.1)
    with pytest.raises(ValueError, match="leave exchange out"):
        scenario.engine(scheduler=None, exchange=AllReduce(dist.new_group(), overlap_forward=True))


def test_a_sharded_model_does_not_ignore_the_group_of_the_exchange():
    ranks.run(shard_with_a_group, 2)


def schedule_by_hand(rank, size):
    scenario = WithoutOptimizations(rank)
    scenario.optimizer = torch.optim.SGD(scenario.weights, 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(scenario.optimizer, 0.7)
    with scenario.engine(scheduler=None) as engine, warnings.catch_warnings():
        warnings.filterwarnings("error", "Detected call of")
        train(scenario, engine, range(2))
        scheduler.step()
        assert is_withheld(scenario.weights[0])


def test_a_scheduler_takes_a_pending_update_for_a_step():
    ranks.run(schedule_by_hand, 2)


def resume(rank, size, folder):
    first = Usual(rank)
    with first.engine() as engine, wavelet.Checkpoints(folder) as checkpoints:
        train(first, engine, range(3))
        assert is_withheld(first.weights[0])
        checkpoints.save(3, engine=engine)
    wanted = weights_after(rank, 6, Usual)
    for exchange, tolerance in ((overlapping(), 0), (None, 1e-5)):
        resumed = Usual(rank)
        with resumed.engine(exchange=exchange) as engine, wavelet.Checkpoints(folder) as checkpoints:
            train(resumed, engine, range(7, 9))  # its pending update must not reach the loaded weights
            checkpoints.load(engine=engine)
            train(resumed, engine, range(3, 6))
        torch.testing.assert_close(resumed.weights, wanted, rtol=0, atol=tolerance)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.ci_cases("2")
def test_a_checkpoint_continues_bit_for_bit_and_loads_without_the_option(size, tmp_path):
    ranks.run(resume, size, tmp_path)


def uneven(rank, size):
    for accumulate in (1, 2):
        found = weights_after(rank, 7 - 2 * rank, accumulate=accumulate)
        wanted = weights_after(rank, 7 - 2 * rank, accumulate=accumulate, exchange=None)
        torch.testing.assert_close(found, wanted, rtol=0, atol=1e-5)
    return found


def test_ranks_that_run_out_of_data_join_the_remaining_updates():
    first, *others = ranks.run(uneven, 3)
    for weights in others:
        assert_same(weights, first)


def mix_calls(rank, size):
    def mixed(**options):
        scenario = Usual(rank)
        with scenario.engine(accumulate=3, **options) as engine:
            engine.step_many([scenario.batch(step) for step in range(9)])
            engine.backward(scenario.batch(9))
        return scenario.weights, [weight.grad for weight in scenario.weights]

    torch.testing.assert_close(mixed(), mixed(exchange=None), rtol=0, atol=1e-5)


def test_the_other_calls_of_the_engine_see_the_update():
    ranks.run(mix_calls, 2)


def leave_open(rank, size):
    wanted, scenario = weights_after(rank, 3), WithoutOptimizations(rank)
    train(scenario, scenario.engine(), range(3))
    gc.collect()
    assert is_withheld(scenario.weights[0])
    if rank == 0:  # the other rank ends without another look at its weights
        assert_same(scenario.weights, wanted)


def test_an_engine_that_is_never_closed_loses_no_update():
    ranks.run(leave_open, 2)


def interrupt(rank, size, place, in_step):
    wanted, scenario, original = weights_after(rank, 3), WithoutOptimizations(rank), resolve_name(place)
    countdown = iter(range(3, -1000, -1))

    def interrupted(self):
        original(self)
        if next(countdown) == 0:
            signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    engine = scenario.engine()
    train(scenario, engine, range(3))
    engine.runtime.exchange.forget()  # or the other rank's Ctrl-C might arrive first, as an ExchangeError
    dist.barrier()
    with mock.patch(place, interrupted), pytest.raises(KeyboardInterrupt):
        train(scenario, engine, [3]) if in_step else scenario.model.state_dict()
    assert_same(scenario.weights, wanted)
    dist.barrier()


def test_ctrl_c_leaves_the_whole_update_applied_once():
    places = "wavelet.exact_waves.steps._step", "wavelet.exchange.transport.transfer.Transfer.wait"
    ranks.run_all(interrupt, 2, list(product(places, [False, True])))


def look_from_a_handler(rank, size, owner, method):
    """The handler comes in the middle of each call of a method, and finds one number of updates for all weights."""
    wanted, scenario, original = weights_after(rank, 4), WithoutOptimizations(rank), getattr(owner, method)
    seen, is_looking = [], False

    def interrupted(*arguments):
        if not is_looking:
            signal.raise_signal(signal.SIGTERM)
        return original(*arguments)

    def look(*_):
        nonlocal is_looking
        is_looking = True
        assert all(weight.isfinite().all() for weight in scenario.model.state_dict().values())
        seen.append({int(state["step"]) for state in scenario.optimizer.state.values()})
        is_looking = False

    signal.signal(signal.SIGTERM, look)
    with scenario.engine() as engine:
        train(scenario, engine, range(2))
        with mock.patch.object(owner, method, interrupted):
            train(scenario, engine, range(2, 4))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    assert seen
    assert all(len(counts) == 1 for counts in seen)
    assert_same(scenario.weights, wanted)


def test_a_signal_handler_sees_whole_updates_and_repeats_none():
    ranks.run_all(look_from_a_handler, 2, [(PartialStep, "run"), (Transfer, "wait")])


def die_before_the_all_gather(rank, size, folder):
    scenario = WithoutOptimizations(rank)
    engine = scenario.engine()
    train(scenario, engine, range(3))
    wanted = copy.deepcopy(scenario.model.state_dict())
    if rank == 1:
        HalvedSum.gather = lambda _: (dist.barrier(), os.kill(os.getpid(), signal.SIGKILL))
    train(scenario, engine, [3])
    dist.barrier(async_op=True)
    with pytest.warns(wavelet.ExchangeWarning, match="one step behind.*rank 1"):
        torch.testing.assert_close(scenario.model.state_dict(), wanted, rtol=0, atol=0)
    with pytest.raises(wavelet.ExchangeError, match="rank 1"):
        train(scenario, engine, [4])
    torch.testing.assert_close(scenario.model.state_dict(), wanted, rtol=0, atol=0)
    (folder / "ended").touch()
    os._exit(1)


def die_between_steps(rank, size, folder):
    scenario = WithoutOptimizations(rank)
    with pytest.raises(wavelet.ExchangeError, match="rank 1"), scenario.engine() as engine:
        for step in range(9):
            train(scenario, engine, [step])
            if (rank, step) == (1, 3):
                os.kill(os.getpid(), signal.SIGKILL)
    (folder / "ended").touch()
    os._exit(1)


@pytest.mark.parametrize("die", [die_before_the_all_gather, die_between_steps])
def test_a_killed_rank_ends_the_job(die, tmp_path):
    with ranks.started(die, 2, tmp_path) as (_, processes):
        printed = processes[0].communicate()[0].decode()
    assert (tmp_path / "ended").exists(), printed


def read_past_the_class(rank, size):
    def trained(**options):
        scenario = WithoutOptimizations(rank)
        weights = scenario.weights
        scenario.loss = lambda model, batch: torch.vmap(torch.square)(weights[4]).sum() + weights[5].sum()
        with scenario.engine(**options) as engine:
            train(scenario, engine, range(4))
        return weights

    torch.testing.assert_close(trained(), trained(exchange=None))


def test_a_transform_gets_a_weight_from_a_variable_and_gives_it_its_gradient():
    ranks.run(read_past_the_class, 2)


def diverge(rank, size):
    scenario = WithoutOptimizations(rank)
    scenario.loss = lambda model, factor: scenario.weights[4].sum() + factor * scenario.weights[5][0]
    with scenario.engine() as engine:
        for factor in (1.0, 1.0, math.nan if rank else 1.0):
            step = engine.step(factor)
    assert math.isnan(step.grad_norm)
    assert scenario.weights[4].isnan().all()


def test_clipping_spreads_a_nan_as_torch_does():
    ranks.run(diverge, 2)


def fall_back(rank, size, cause):
    def trained(*, overlaps):
        scenario = WithoutOptimizations(rank)
        options = {"exchange": AllReduce(overlap_forward=overlaps, compress="bf16" if cause == "compressed" else None)}
        if cause == "asynchronous":
            options.update(update="neighbour", waves=2)
        elif cause == "on the CPU":
            scenario.model.to("cuda")
        elif cause == "FSDP2":
            fully_shard(scenario.model)
            options = options if overlaps else {"exchange": None}
        scenario.optimizer = torch.optim.SGD(scenario.model.parameters(), 0.1)
        with scenario.engine(scheduler=None, **options) as engine:
            train(scenario, engine, range(3))
        assert not overlaps or cause == "asynchronous" or cause in engine.schedule.explain().splitlines()[-1]
        return [weight.full_tensor() if cause == "FSDP2" else weight.cpu() for weight in scenario.model.parameters()]

    if cause == "on the CPU":
        install()
    with pytest.warns(wavelet.OptionWarning, match=cause):
        assert_same(trained(overlaps=True), trained(overlaps=False))


@pytest.mark.parametrize("cause", ["compressed", "asynchronous", "FSDP2", "on the CPU"])
def test_an_engine_that_cannot_overlap_says_so_and_has_the_bits_of_one_without_the_option(cause):
    if cause == "on the CPU":
        skip_without_emulation()
    ranks.run(fall_back, 2, cause)


def test_one_rank_has_nothing_to_overlap(group_of_one):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).sum(), exchange=overlapping()) as engine:
        engine.step(torch.ones(2, 2))
    assert "there is no other rank" in engine.schedule.explain()
    with pytest.raises(ValueError, match="use True or False"):
        AllReduce(overlap_forward="no")


def command_that_overlaps(*arguments):
    count = WaveCounts.count_step
    WaveCounts.count_step = lambda self, cause: print(cause or "a forward overlaps", flush=True) or count(self, cause)
    ranks.command_line(*arguments)


def test_the_command_line_overlaps_and_resumes_without_the_option(tmp_path):
    usual = "train", "mlp-small-ops", "--save", tmp_path / "run"
    exchange = "--exchange", "AllReduce(overlap_forward=True)"
    printed = ranks.command(*usual, "--steps", 8, *exchange, function=command_that_overlaps)
    assert printed.count("a forward overlaps") == 5, printed  # of seven: not the first, nor the warm-up's last
    ranks.command(*usual, "--steps", 10, "--resume", "auto")
