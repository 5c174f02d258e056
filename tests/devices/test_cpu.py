"""The CPU device: memory that a step frees stays with the process, and the caller keeps its cores."""

import gc
import os
import platform
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import wavelet
from tests.support.models import batches, loss, mlp
from tests.support.processes import completed
from wavelet.devices import Cpu

FAULTS = """
import resource, threading, torch
from wavelet.devices import make_device

def step():
    held = [bytearray(2**20) for _ in range(16)]  # the small objects between tensors would pin the heap by chance

def count():
    for _ in range(3):
        step()
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(20):
        step()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

for prepare in (lambda: None, lambda: make_device(torch.device("cpu"), 2, "auto")):
    prepare()
    for _ in range(23):
        step()
    thread = threading.Thread(target=count)
    thread.start()
    thread.join()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
@pytest.mark.skipif("LD_PRELOAD" in os.environ, reason="another allocator may be loaded")
def test_freed_memory_is_kept():
    done = subprocess.run([sys.executable, "-c", FAULTS], capture_output=True, text=True, check=True)
    without, with_device = map(int, done.stdout.split())
    assert without > 20_000, "16 MiB a step, given back and faulted in again"
    assert with_device < 1_000


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="needs Linux")
def test_between_steps_the_caller_may_use_all_its_cores():
    """Loader workers that it starts there inherit them."""
    before = os.sched_getaffinity(0)
    seen = []
    model = mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wavelet.Wavelet(model, optimizer, loss) as engine:
        for batch in batches(5):
            engine.step(batch)
            seen.append(os.sched_getaffinity(0))
    assert seen == [before] * 5


def test_a_wave_keeps_its_share_of_the_threads_while_the_caller_takes_all():
    device = Cpu(torch.device("cpu"), 2)
    device.enter()
    try:
        with ThreadPoolExecutor(1) as wave:
            wave.submit(device.enter_wave, 0).result()
            with device.with_all_threads():
                assert (torch.get_num_threads(), wave.submit(torch.get_num_threads).result()) == (2, 1)
    finally:
        device.leave()


WITHOUT_CUDA = """
import sys, types, torch
from torch import nn

def forbidden(name):
    def call(*args, **kwargs):
        caller = sys._getframe(1).f_code.co_filename
        if "wavelet" in caller:
            raise AssertionError(f"torch.cuda.{{name}} is called by {{caller}}")
        return originals[name](*args, **kwargs)
    return call

originals = {{name: value for name, value in vars(torch.cuda).items() if isinstance(value, types.FunctionType)}}
for name in originals:
    setattr(torch.cuda, name, forbidden(name))
sys.path.insert(0, {root!r})
import wavelet
from tests.support.models import mlp, loss, batches
for checkpointing in (None, "plain"):
    for rule in ("neighbour", "synchronous", "delayed"):
        model = mlp(depth=1, checkpointing=checkpointing)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        with wavelet.Wavelet(model, optimizer, loss, update=rule, clip_grad_norm=1.0) as engine:
            for batch in batches(4):
                engine.step(batch)
            engine.load_state_dict(engine.state_dict())
assert "wavelet.devices.cuda" not in sys.modules
assert not torch.cuda.is_initialized()
print("trained")
"""


def test_the_cpu_path_never_touches_cuda(pytestconfig):
    code = WITHOUT_CUDA.format(root=str(pytestconfig.rootpath))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "trained\n"), done.stderr


def on_one_core():
    """Trains there; the parts whose forward began while another's backward ran."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    model, falling, beside = mlp(), set(), []

    def watched(model, batch):
        beside.extend(falling)
        value = loss(model, batch)
        value.register_hook(lambda _: falling.add(1) or time.sleep(0.005))
        next(model.parameters()).register_post_accumulate_grad_hook(lambda _: falling.discard(1))
        return value

    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), watched) as engine:
        for number, batch in enumerate(batches(9)):  # with the next one the loss is tried again
            if number == 2:  # before, the loss was tried with backwards that end elsewhere
                engine.drain()
                falling.clear()
                beside.clear()
            engine.step(batch)
    print(len(beside))


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="cores are not chosen here")
def test_on_one_core_a_forward_does_not_take_time_from_a_backward():
    assert completed(on_one_core).stdout == "0\n"


def test_steps_that_are_kept_hold_no_tensors():
    """A tensor of one number, allocated between a batch's, once kept hundreds of KiB from being used again."""
    model = mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wavelet.Wavelet(model, optimizer, loss, clip_grad_norm=1.0) as engine:
        steps = [engine.step(batch) for batch in batches(6)]
        engine.drain()
        before = _num_tensors()
        assert all(step.grad_norm and step.loss for step in steps)
        steps.clear()
        assert _num_tensors() == before


def _num_tensors():
    gc.collect()
    return sum(isinstance(each, torch.Tensor) for each in gc.get_objects())
