"""A DDP script keeps its own step: the results are DDP's, and the waves run or say why they do not."""

import copy
import ctypes
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.emulated_cuda import install
from tests.emulated_cuda.worker import skip_without_emulation
from tests.exchange import ranks
from tests.support.models import assert_same
from wavelet._utils._torch.patches import PATCHES
from wavelet.tape.entry.scopes import leave_alone, on_this_thread

from .loops import LOOPS, NUM_STEPS, Usual, train
from .scenarios import Marked, is_withheld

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
    assert_like_ddp(2, [*names, "KeepsBucketViews", "SetsUnusedGradients", "TurnsMomentumOn", "SharesOneCounter"])


def test_arrays_and_addresses_show_each_update():
    assert_like_ddp(2, ["KeepsMemoryOutsideTorch", "MakesAGradientFromAnArray"])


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


def train_compiled(rank, size, part, cause):
    Usual.bucket_mb = None  # the compiler refuses small buckets

    def trained(with_waves):
        torch.compiler.reset()
        loop = Usual(rank)
        wavelet.optimize(loop.model, waves=with_waves)
        if part in ("wrapper", "model"):
            (loop.model if part == "wrapper" else loop.model.module).compile(backend="eager")

        def update(loss):
            loss.backward()
            loop.optimizer.step()
            loop.optimizer.zero_grad()

        def whole_step(step):
            update(loop.loss(step))

        update = torch.compile(update, backend="eager") if part == "update" else update
        whole_step = torch.compile(whole_step, backend="eager") if part == "step" else whole_step
        for _ in range(4):
            whole_step(0)
        return [weight.detach().clone() for weight in loop.weights], wavelet.savings(loop.model).waves

    (weights, counts), (wanted, _) = trained(True), trained(False)
    torch.testing.assert_close(weights, wanted)
    assert not counts.overlapped, (part, counts)
    assert counts.missed[cause] >= 2, (part, counts)


def test_compiled_code_trains_as_under_ddp_and_is_named_as_the_cause():
    called, inside = "compiled or traced code has run", "the backward has run inside a compiled function"
    ranks.run_all(train_compiled, 2, [("model", called), ("wrapper", called), ("update", inside), ("step", inside)])


def train_with_the_python_reducer(rank, size):
    torch._dynamo.config.optimize_ddp = "python_reducer"
    torch.manual_seed(0)
    model = wavelet.optimize(DistributedDataParallel(nn.Linear(2, 1)), waves=True)
    with pytest.warns(wavelet.OptionWarning, match="Python reducer"):
        torch.compile(model, backend="eager")(torch.full((1, 2), float(rank))).sum().backward()
    assert model.module.weight.grad.tolist() == [[0.5, 0.5]]
    assert "Python reducer" in str(wavelet.savings(model))


def test_a_wrapper_that_the_compiler_traces_says_why_it_has_no_waves():
    ranks.run(train_with_the_python_reducer, 2)


def export(rank, size):
    inputs = torch.ones(2, 72)
    exports = [
        lambda head: torch.export.export(head, (inputs,), strict=True).module(),
        lambda head: torch.export.export(head, (inputs,), strict=False).module(),
        lambda head: make_fx(head)(inputs),
    ]
    plain, loop = Usual(rank), started_loop(rank)
    for step in range(3):
        plain.step(step)
    for step, exported in enumerate(exports, 3):
        plain.step(step), loop.step(step)
        assert is_withheld(loop.weights[4])
        found = exported(loop.model.module[5:])
        torch.testing.assert_close(found(inputs), plain.model.module[5:](inputs))
        assert len(found.graph.nodes) == len(exported(plain.model.module[5:]).graph.nodes)
    torch.testing.assert_close(loop.weights, plain.weights)


def test_an_export_gets_the_pending_update_and_does_not_record_it():
    ranks.run(export, 2)


def fuse_alike(rank, size):
    """Rank 0 reads its gradients, and so makes each step at once. The other defers it, into another scope."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 200), nn.Tanh(), nn.Linear(200, 400), nn.Tanh(), nn.Linear(400, 200))
    model[4].bias = Marked(model[4].bias.data)
    wrapper = DistributedDataParallel(wavelet.optimize(model, waves=True), bucket_cap_mb=0.1)
    weights = list(model.parameters())
    with pytest.warns(UserWarning, match="duplicate parameters"):
        optimizer = torch.optim.AdamW([*weights, weights[1]])
    with wavelet.patch(waves=True):
        for step in range(6):
            wrapper(torch.randn(4, 8) + rank).square().mean().backward()
            if rank == 0:
                max(weight.grad.abs().max() for weight in weights)
            optimizer.step()
            optimizer.zero_grad()
            assert is_withheld(weights[0]) == (rank == 1 and step > 0)
            if step == 3:
                with on_this_thread(leave_alone):
                    model.state_dict()
    return [weight.detach() for weight in weights]


def test_all_ranks_choose_the_same_kernel_for_each_weight():
    assert_same(*ranks.run(fuse_alike, 2))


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
