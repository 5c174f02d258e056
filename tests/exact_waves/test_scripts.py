"""A DDP script keeps its own step: the results are DDP's, and the waves run or say why they do not."""

import copy
import ctypes
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.emulated_cuda import install
from tests.emulated_cuda.worker import skip_without_emulation
from tests.exchange import ranks
from tests.support.models import assert_same
from wavelet._utils._torch.patches import PATCHES
from wavelet.exchange.transport.halves import HalvedSum

from .loops import LOOPS, NUM_STEPS, Usual, train
from .scenarios import is_withheld

pytestmark = pytest.mark.distributed
COUNTERS = Path("/proc/self/io")


def train_both(rank, size, name):
    return train(name, rank, with_waves=True), train(name, rank, with_waves=False)


def assert_like_ddp(size, names):
    for name, results in zip(names, ranks.run_all(train_both, size, [(name,) for name in names]), strict=True):
        loop, ((first_weights, *_), _) = LOOPS[name], results[0]
        for (weights, seen, counts, warned), (wanted_weights, wanted_seen, *_) in results:
            torch.testing.assert_close(
                {name: (weights, seen)}, {name: (wanted_weights, wanted_seen)}, rtol=1e-4, atol=1e-5
            )
            assert_same(list(weights.values()), list(first_weights.values()))
            assert [loop.cause in message for message in warned if loop.cause] == [True] * len(warned), (name, warned)
            assert len(warned) == (loop.cause is not None), (name, counts)
            if loop.cause is None and loop.num_missed is not None:
                assert counts.missed.total() <= loop.num_missed, (name, counts)
                assert counts.overlapped >= NUM_STEPS - 1 - loop.num_missed, (name, counts)


def test_the_main_steps():
    names = "Scaler", "KeepsStateDicts", "KeepsOldGradients", "FirstRankReadsGradients", "OtherUses", "StepHook"
    assert_like_ddp(2, names)


@pytest.mark.parametrize("size", [2, 3])
def test_every_step(size):
    assert_like_ddp(size, list(LOOPS))


def count_bytes(rank, size):
    """The process writes little else than to gloo's sockets."""

    def written():
        return int(COUNTERS.read_text().partition("wchar:")[2].split()[0])

    sent = {}
    for with_waves in (False, True):
        model = DistributedDataParallel(nn.Sequential(*(nn.Linear(512, 512) for _ in range(8))))
        optimizer = torch.optim.AdamW(wavelet.optimize(model, waves=with_waves).parameters())
        for step in range(12):
            if step == 2:
                model.state_dict(), dist.barrier()
                before = written()
            model(torch.ones(2, 512)).sum().backward()
            optimizer.step()
        model.state_dict(), dist.barrier()
        sent[with_waves] = written() - before
    return sent[True] / sent[False]


@pytest.mark.skipif(not COUNTERS.exists(), reason="needs Linux's counters")
@pytest.mark.parametrize("size", [2, 3])
def test_the_waves_send_the_bytes_of_ddp(size):
    assert ranks.run(count_bytes, size) == pytest.approx([1] * size, abs=0.02)


def started_loop(rank, num_steps=3):
    loop = Usual(rank)
    wavelet.optimize(loop.model, waves=True)
    for step in range(num_steps):
        loop.step(step)
    assert is_withheld(loop.weights[1])
    return loop


def use_groups(rank, size):
    groups, send = set(), dist.ProcessGroup.send
    dist.ProcessGroup.send = lambda group, *arguments: groups.add(group) or send(group, *arguments)
    loops = started_loop(rank), started_loop(rank)
    assert len(groups) == 1
    assert loops[0].model.process_group not in groups


def test_all_wrappers_share_one_group_that_is_not_ddps():
    ranks.run(use_groups, 2)


def end_the_waves(rank, size):
    plain, loop = Usual(rank), started_loop(rank)
    wavelet.unoptimize(loop.model)
    assert not any(PATCHES[name].is_installed for name in ("ddp waves", "steps", "norms", "lookups"))
    loop.step(3)
    assert not any(map(is_withheld, loop.weights))
    wavelet.optimize(loop.model.module, waves=True)
    loop.step(4), loop.step(5)
    assert is_withheld(loop.weights[1])
    for step in range(6):
        plain.step(step)
    torch.testing.assert_close(loop.weights, plain.weights)


def test_the_waves_end_and_begin_again():
    ranks.run(end_the_waves, 2)


def leave_early(rank, size):
    """Rank 1 destroys its groups and ends while rank 0 has not yet looked at its update."""
    plain = Usual(rank)
    for step in range(3):
        plain.step(step)
    loop = started_loop(rank)
    dist.destroy_process_group()
    dist.destroy_process_group = lambda: None
    if rank == 0:
        torch.testing.assert_close(loop.weights, plain.weights)


def test_the_last_update_outlives_the_process_group():
    ranks.run(leave_early, 2)


def use_an_address(rank, size):
    loop = started_loop(rank)
    with torch._C.DisableTorchFunctionSubclass(), pytest.raises(RuntimeError, match="data pointer"):
        loop.weights[4].data_ptr()  # as an extension asks for it
    loop.backward(3)
    gradient = loop.weights[4].grad.view_as(loop.weights[4])  # as the manual advises
    assert type(gradient) is torch.Tensor
    assert ctypes.c_float.from_address(gradient.data_ptr()).value == gradient[0, 0]
    loop.update(3), loop.clear(3), loop.step(4)
    fetched = loop.model.module[5].weight
    with torch._C.DisableTorchFunctionSubclass():
        assert ctypes.c_float.from_address(fetched.data_ptr()).value == fetched[0, 0]


def test_an_extension_gets_a_weight_from_its_module_or_else_an_error():
    ranks.run(use_an_address, 2)


def train_compiled(rank, size, is_wrapper_compiled):
    Usual.bucket_mb = None  # the compiler refuses small buckets

    def weights(with_waves):
        loop = Usual(rank)
        wavelet.optimize(loop.model, waves=with_waves)
        (loop.model if is_wrapper_compiled else loop.model.module).compile(backend="eager")
        for step in range(4):
            loop.step(step)
        return [weight.detach().clone() for weight in loop.weights]

    torch.testing.assert_close(weights(True), weights(False))


def test_a_compiled_model_trains_as_under_ddp():
    ranks.run_all(train_compiled, 2, [(False,), (True,)])


def train_on_a_gpu(rank, size):
    install()
    model = wavelet.optimize(DistributedDataParallel(nn.Linear(2, 1).to("cuda")), waves=True)
    with pytest.warns(wavelet.OptionWarning, match="only for a model on the CPU"):
        model(torch.full((1, 2), float(rank)).to("cuda")).sum().backward()
    assert model.module.weight.grad.tolist() == [[0.5, 0.5]]


def test_a_gpu_gets_plain_ddp():
    skip_without_emulation()
    ranks.run(train_on_a_gpu, 2)


def test_one_rank_gets_plain_ddp_without_a_warning(group_of_one, recwarn):
    model = wavelet.optimize(nn.Linear(2, 1), waves=True)
    assert "Waves: off, since no DistributedDataParallel" in str(wavelet.savings(model))
    DistributedDataParallel(model)(torch.ones(1, 2)).sum().backward()
    assert "Waves: off, since there is no other rank" in str(wavelet.savings(model))
    assert wavelet.savings(copy.deepcopy(model)).waves is None
    wavelet.unoptimize(model)
    assert not recwarn
    with pytest.raises(TypeError, match="waves must be True or False"):
        wavelet.optimize(model, waves=2)


def die(rank, size, folder, number, is_in_all_gather):
    """The last rank ends in its fourth step. The others then try to save, as a handler of errors might."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    loop = started_loop(rank)
    loop.model.state_dict()
    if rank == size - 1 and is_in_all_gather:
        HalvedSum.gather = lambda _: os.kill(os.getpid(), signal.SIGKILL)
    elif rank == size - 1:
        loop.clip = lambda _: os.kill(os.getpid(), number)
    with pytest.raises(RuntimeError):
        for step in range(3, 6):
            loop.step(step)
    with pytest.raises(wavelet.ExchangeError) if is_in_all_gather else suppress(wavelet.ExchangeError):
        loop.model.state_dict()
        assert {int(state["step"]) for state in loop.optimizer.state.values()} == {4}
    (folder / str(rank)).touch()
    os._exit(1)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    ("number", "is_in_all_gather"), [(signal.SIGKILL, True), (signal.SIGKILL, False), (signal.SIGINT, False)]
)
def test_a_rank_that_ends_ends_the_others_and_none_can_save_half_an_update(size, number, is_in_all_gather, tmp_path):
    with ranks.started(die, size, tmp_path, number, is_in_all_gather) as (_, processes):
        printed = [process.communicate()[0].decode() for process in processes]
    assert all((tmp_path / str(rank)).exists() for rank in range(size - 1)), "\n".join(printed)
