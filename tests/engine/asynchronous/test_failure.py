"""After a failure the first error is raised with its own traceback, no thread is left, and the process is usable."""

import gc
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
import weakref

import pytest
import torch

import wavelet
from tests.support.models import assert_same, batches, loss, mlp, trained_weights
from tests.support.oracle import WHOLE_ROUNDS
from tests.support.processes import completed
from wavelet._utils import waiting
from wavelet.engine.asynchronous import ordering

from .user_changes import each_rule

pytestmark = pytest.mark.usefixtures("asynchronous_rule", "hooks_in_waves")


class Boom(Exception):
    pass


def make(model=None, loss_function=loss, **options):
    model = model or mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, optimizer, wavelet.Wavelet(model, optimizer, loss_function, **options)


def whole(rule):
    """Options by which a wave takes a whole batch, so that forwards are counted as batches are."""
    return {"update": rule, "accumulate": 2 if rule in WHOLE_ROUNDS else 1}


def fail_at(number):
    """A loss whose backward raises at the given batch."""
    count = iter(range(1000))

    def failing(model, batch):
        value = loss(model, batch)
        if next(count) == number:
            value.register_hook(raise_boom)
        return value

    return failing


def raise_boom(gradient):
    raise Boom("in backward")


def run(engine, count=12):
    steps = []
    try:
        for batch in batches(count):
            steps.append(engine.step(batch))
        engine.drain()
    except BaseException as error:
        return steps, error
    return steps, None


@pytest.mark.parametrize("rule", ["predicted", "neighbour", "delayed"])
@pytest.mark.parametrize("at", [0, 1, 5])
def test_an_error_in_backward_is_raised_with_its_own_traceback(rule, at):
    _, _, engine = make(loss_function=fail_at(at), **whole(rule))
    steps, error = run(engine)
    assert isinstance(error, Boom)
    assert "raise_boom" in "".join(traceback.format_tb(error.__traceback__))
    assert at <= len(steps) <= at + 3, "the error is raised at the next calls, not at the end"
    for step in steps[at:]:
        with pytest.raises(wavelet.LostBatchError) as lost:
            step.wait()
        assert isinstance(lost.value.__cause__, Boom)
        with pytest.raises(wavelet.LostBatchError):
            _ = step.loss
    assert at < 2 or len(steps) > at, "a wave's first batch runs alone, and its error is raised at once"
    if at:
        assert steps[at - 1].loss > 0
    with pytest.raises(RuntimeError, match="make a new one"):
        engine.step(batches(1)[0])
    engine.close()


def test_the_error_says_where_it_happened():
    _, _, engine = make(loss_function=fail_at(3), accumulate=2)
    _, error = run(engine)
    assert any("backward of batch 3 on the tock-wave" in note for note in error.__notes__)


def test_an_error_in_the_optimizer_keeps_the_last_whole_update():
    model, optimizer, engine = make(mlp(dropout=0.0), update="delayed")
    count = iter(range(100))

    def fail(*_):
        if next(count) == 6:
            raise Boom("in the optimizer")

    optimizer.register_step_post_hook(fail)
    _, error = run(engine)
    assert isinstance(error, Boom)
    other, _, engine = make(mlp(dropout=0.0), update="delayed")
    with engine:
        for batch in batches(6):
            engine.step(batch)
    assert_same(trained_weights(model), trained_weights(other))


def test_weights_after_a_failure_are_those_of_the_update_before():
    model, _, engine = make(mlp(dropout=0.0), fail_at(6), update="neighbour")
    run(engine)
    other, _, engine = make(mlp(dropout=0.0), update="neighbour")
    with engine:
        for batch in batches(6):
            engine.step(batch)
    assert_same(trained_weights(model), trained_weights(other))


def test_an_error_in_forward_leaves_everything_as_before():
    data = batches(10)
    torch.manual_seed(3)
    model, _, engine = make()
    with engine:
        expected = [engine.step(batch).loss for batch in data]
    expected_weights, expected_buffers = trained_weights(model), list(model.buffers())

    broken = False

    def sometimes(model, batch):
        value = loss(model, batch)
        if broken:
            raise Boom("in forward")
        return value

    torch.manual_seed(3)
    model, _, engine = make(loss_function=sometimes)
    losses = []
    with engine:
        for index, batch in enumerate(data):
            if index in (0, 4, 7):
                broken = True
                with pytest.raises(Boom):
                    engine.step(batch)
                broken = False
            losses.append(engine.step(batch).loss)
    assert losses == expected
    assert_same(trained_weights(model), expected_weights)
    assert_same(list(model.buffers()), expected_buffers)


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (lambda value: value.item(), "gave a float"),
        (lambda value: value.detach(), "does not require a gradient"),
        (lambda value: value.expand(3), r"shape \(3,\)"),
        (lambda value: {"value": value}, "without 'loss'"),
        (lambda value: None, "gave a NoneType"),
    ],
)
def test_a_loss_that_cannot_be_trained(result, message):
    _, _, engine = make(loss_function=lambda model, batch: result(loss(model, batch)))
    with engine, pytest.raises(ValueError, match=message):
        engine.step(batches(1)[0])


def test_nan_is_reported_and_not_swallowed():
    _, _, engine = make(loss_function=lambda model, batch: loss(model, batch) * float("nan"))
    with engine:
        step = engine.step(batches(1)[0])
    assert step.loss != step.loss


def test_leaving_by_an_exception_discards_and_joins():
    model, _, engine = make()
    with pytest.raises(Boom), engine:
        steps = [engine.step(batch) for batch in batches(5)]
        raise Boom
    assert threading.active_count() == 1 or not any(t.name.startswith("wavelet") for t in threading.enumerate())
    assert steps[0].loss > 0
    with pytest.raises(RuntimeError, match="closed"):
        engine.step(batches(1)[0])
    loss(model, batches(1)[0]).backward()


def test_keyboard_interrupt_in_forward_is_fatal():
    def interrupted(model, batch):
        value = loss(model, batch)
        if torch.equal(batch[0], data[3][0]):
            raise KeyboardInterrupt
        return value

    data = batches(5)
    _, _, engine = make(loss_function=interrupted, accumulate=2)
    with pytest.raises(KeyboardInterrupt), engine:
        for batch in data:
            engine.step(batch)
    with pytest.raises(RuntimeError):
        engine.step(data[0])


def interrupted():
    """Ctrl-C comes in the backward of the fifth batch, while the sixth or the seventh waits for it."""
    data = batches(100)

    def slow(model, batch):
        value = loss(model, batch)
        if torch.equal(batch[0], data[5][0]):
            value.register_hook(lambda g: time.sleep(0.3) or os.kill(os.getpid(), signal.SIGINT))
        return value

    with make(loss_function=slow, accumulate=2)[2] as engine:
        for batch in data:
            engine.step(batch)


def test_ctrl_c_while_waiting():
    done = completed(interrupted)
    assert done.returncode == -signal.SIGINT, done.stderr
    assert done.stderr.count("Traceback") == 1 and "KeyboardInterrupt" in done.stderr


def interrupting(place):
    """A profiler that raises as Ctrl-C does, the ``place``-th time that Python looks for signals around a lock."""
    numbers, files = itertools.count(1), (waiting.__file__, ordering.__file__, threading.__file__)

    def look(frame, event, _):
        watched = event in ("call", "c_return") and frame.f_code.co_filename in files
        if watched and next(numbers) == place:
            sys.setprofile(None)
            raise KeyboardInterrupt

    return look


def test_ctrl_c_around_any_lock():
    """It once came between taking a lock and the block that gives it back: waves then waited for ever."""
    data = batches(6, size=4)
    for place in itertools.count(1, 3):
        _, _, engine = make(mlp(depth=1), timeout=60)
        for batch in data[:4]:
            engine.step(batch)
        sys.setprofile(interrupting(place))
        try:
            for batch in data[4:]:
                engine.step(batch)
            engine.drain()
        except KeyboardInterrupt:
            assert not [wave for wave in engine.runtime._waves.waves if wave.thread.is_alive()], place
        else:
            break
        finally:
            sys.setprofile(None)
    assert place > 50
    engine.close()


def test_closing_works_after_ctrl_c_has_left_the_lock_held():
    """As it can in any `with` of Python 3.14."""
    _, _, engine = make(timeout=2)
    engine.step(batches(1)[0])
    engine.runtime._turns._lock.acquire()
    engine.close()
    assert not [wave for wave in engine.runtime._waves.waves if wave.thread.is_alive()]


def test_a_wave_that_sleeps_for_ever_is_named():
    wake = threading.Event()

    def sleeping(model, batch):
        value = loss(model, batch)
        if torch.equal(batch[0], data[3][0]):
            value.register_hook(lambda g: wake.wait() and None)
        return value

    data = batches(8)
    _, _, engine = make(loss_function=sleeping, accumulate=2, timeout=3.0)
    with pytest.raises(wavelet.NoProgressError, match="tock-wave is in the backward of batch 3") as alarm:
        for batch in data:
            engine.step(batch)
    assert "wake.wait" in str(alarm.value), "the stacks of all threads are shown"
    wake.set()
    for thread in threading.enumerate():
        if thread.name.startswith("wavelet"):
            thread.join(10)


def test_slow_user_code_between_steps_is_no_lack_of_progress():
    _, _, engine = make(timeout=60.0)
    with engine:
        for batch in batches(3):
            engine.step(batch)
            engine.runtime._turns._moved -= 100  # seconds that the user's code took


def test_two_engines_one_after_the_other():
    for _ in range(2):
        _, _, engine = make()
        with engine:
            for batch in batches(4):
                engine.step(batch)


def test_an_engine_that_is_forgotten_ends_its_threads():
    _, _, engine = make()
    engine.step(batches(1)[0])
    engine.drain()
    threads = [wave.thread for wave in engine.runtime._waves.waves]
    del engine
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()


def make_held(hold):
    """An engine whose third batch calls ``hold`` in its backward; nothing else keeps it."""
    count = iter(range(10))

    def held(model, batch):
        value = loss(model, batch)
        if next(count) == 2:
            value.register_hook(lambda gradient: hold())
        return value

    model, _, engine = make(mlp(dropout=0.0), held, update="delayed")
    for batch in batches(3):
        engine.step(batch)
    return model, engine


def test_an_engine_that_is_forgotten_finishes_its_batches():
    """A function may train a model, and return it without a word to the engine."""
    forgotten, known = [], threading.Event()

    def hold():
        assert known.wait(60)
        while forgotten[0]() is not None:
            time.sleep(0.001)

    model, engine = make_held(hold)
    forgotten.append(weakref.ref(engine))
    known.set()
    del engine
    expected, engine = make_held(lambda: None)
    engine.close()
    assert_same(trained_weights(model), trained_weights(expected))


def test_an_engine_that_is_collected_in_one_of_its_waves_says_what_is_lost():
    """Where that happens is the garbage collector's choice."""
    forgotten = threading.Event()

    def hold():
        assert forgotten.wait(60)
        gc.collect()

    gc.disable()
    try:
        _, engine = make_held(hold)
        engine.itself = engine
        threads = [wave.thread for wave in engine.runtime._waves.waves]
        with pytest.warns(UserWarning, match="was dropped without close.., and its last batches are lost"):
            del engine
            forgotten.set()
            for thread in threads:
                thread.join()
    finally:
        gc.enable()


FORGOTTEN = """
import sys, torch
sys.path.insert(0, {root!r})
from tests.support.models import mlp, loss, batches
import wavelet
model = mlp()
engine = wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss)
for batch in batches(5):
    engine.step(batch)
print("end")
"""


def test_a_script_that_forgets_to_close_ends(pytestconfig):
    code = FORGOTTEN.format(root=str(pytestconfig.rootpath))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "end\n", "")


def test_data_loader_workers_forked_beside_waves():
    loader = torch.utils.data.DataLoader(batches(8), batch_size=None, num_workers=1, multiprocessing_context="fork")
    _, _, engine = make()
    with engine:
        for _ in range(3):
            for batch in loader:
                engine.step(batch)


def test_an_error_in_the_last_backward_is_raised_on_exit():
    for _ in range(5):
        _, _, engine = make(loss_function=fail_at(4), accumulate=2)
        with pytest.raises(Boom), engine:
            for batch in batches(5):
                engine.step(batch)
            time.sleep(0.05)


def test_an_error_in_the_update_that_flush_makes_is_final():
    _, optimizer, engine = make(accumulate=4)
    optimizer.register_step_pre_hook(lambda *_: raise_boom(None))
    engine.step(batches(1)[0])
    with pytest.raises(Boom):
        engine.flush()
    with pytest.raises(RuntimeError, match="make a new one"):
        engine.drain()
    engine.close()


def test_drawing_random_numbers_in_a_backward_ends_the_engine():
    """The batch has been counted and its update made: going on as if nothing were would hide it."""

    def noisy(model, batch):
        value = loss(model, batch)
        value.register_hook(lambda gradient: gradient * torch.rand(()))
        return value

    _, _, engine = make(loss_function=noisy)
    with pytest.raises(ValueError, match="draws random numbers"):
        engine.step(batches(1)[0])
    with pytest.raises(RuntimeError, match="make a new one"):
        engine.step(batches(1)[0])


def fork_beside_each_forward():
    lent = []

    def fork():
        child = os.fork()
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)

    def forward_beside_fork(model, batch):
        thread = threading.Thread(target=fork)
        thread.start()
        while thread.is_alive():
            lent.append(engine.runtime._turns._is_lent)
        return loss(model, batch)

    _, _, engine = make(loss_function=forward_beside_fork, update="predicted", after_update=lambda model: None)
    with engine:
        for batch in batches(3):
            engine.step(batch)
    assert lent and not any(lent)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_fork_in_another_thread_does_not_lend_the_model():
    """Lent in the middle of a forward, ``after_update`` could swap the weights under that forward.

    It needs a process of its own, since the child would hang while freeing a gloo group that an earlier test has left
    in the main thread's cache for DTensors.
    """
    process = completed(fork_beside_each_forward)
    assert process.returncode == 0, process.stderr


@each_rule
@pytest.mark.parametrize("accumulate", [1, 4])
def test_a_loss_that_raises_after_its_own_backward_leaves_no_gradients(rule, accumulate):
    """Those of an open round, which lie in the same place, stay."""

    def attacked(model, batch):
        x = batch[0].clone().requires_grad_()
        loss(model, (x, batch[1])).backward()
        if not x.grad.isfinite().all():
            optimizer.zero_grad()
            raise Boom
        return loss(model, (x.detach() + x.grad, batch[1]))

    trained = []
    for broken in (False, True):
        model, optimizer, engine = make(mlp(dropout=0.0), attacked, update=rule, accumulate=accumulate)
        with engine:
            for number, batch in enumerate(batches(7)):
                if broken and number in (1, 4, 6):
                    with pytest.raises(Boom):
                        engine.step((batch[0] * torch.nan, batch[1]))
                engine.step(batch)
        trained.append(trained_weights(model))
    assert_same(*trained)
