"""A signal handler is no part of a guarded step: it runs once and to its end, and the run keeps its gain."""

import signal
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import torch

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, next_token, texts
from wavelet._utils._torch.interception import current_mode
from wavelet.engine.runner.effects import signals
from wavelet.integrations.gradient import ToolGradient
from wavelet.safety.state.rehearsal import is_in_rehearsal
from wavelet.safety.state.user_code import UserCode

pytestmark = [
    pytest.mark.usefixtures("large_models"),
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has none of these signals"),
]
NUM_BATCHES = 5
NUMBER = getattr(signal, "SIGUSR1", None)


@pytest.fixture(autouse=True)
def no_handler_is_overdue(monkeypatch):
    monkeypatch.setattr(signals, "PATIENCE", 600.0)
    previous = signal.getsignal(NUMBER)
    yield
    signal.signal(NUMBER, previous)


class Script:
    """A step that calls ``act`` with the number of its call, and a handler that changes what the step reaches."""

    def __init__(self, act):
        torch.manual_seed(0)
        self.model, self.state = Text(), SimpleNamespace(should_stop=False, notes=[])
        self.calls, self.seen, self.actions = Log(), Log(), Log([act])

    def step(self, model, batch):
        self.calls.append(self.state.should_stop or self.state.notes[:0])
        loss = next_token(model, batch)
        self.actions[0](len(self.calls) - 1)
        return loss

    def handle(self, *_):
        print("a signal has come")
        self.state.should_stop = True
        self.state.notes.append("signal")
        torch.rand(())
        self.seen.append((is_in_rehearsal(), current_mode(), {weight.dtype for weight in self.model.parameters()}))

    def assert_handled(self, capsys, times=1):
        assert capsys.readouterr().out == times * "a signal has come\n"
        assert vars(self.state) == {"should_stop": True, "notes": times * ["signal"]}
        assert list(self.seen) == times * [(False, None, {weight.dtype for weight in self.model.parameters()})]


@contextmanager
def launched(script, **options):
    with ExitStack() as stack:
        optimizer, locate = torch.optim.SGD(script.model.parameters()), partial(UserCode, script.step)
        gradient = ToolGradient(script.model, optimizer, options, stack, locate, is_unedited=True)
        with gradient.engine:
            yield gradient, lambda batch, _: script.step(script.model, batch)


def train(script):
    """Return the gradients, and whether each batch was optimized."""
    with launched(script) as (gradient, compute):
        steps = [gradient.backward(texts(number), compute, scale=1.0, sync=True).step for number in range(NUM_BATCHES)]
    return [weight.grad for weight in script.model.parameters()], [step.schedule.computed < 1 for step in steps]


def train_overlapping(script):
    with launched(script, microbatches=1) as (gradient, compute):
        batches = [texts(number) for number in range(NUM_BATCHES)]
        results = gradient.backward_many(batches, [compute] * NUM_BATCHES, scales=[1.0] * NUM_BATCHES, sync=True)
    return [weight.grad for weight in script.model.parameters()], [result.step.schedule.batches for result in results]


def evaluate(script):
    with wavelet.Evaluator(script.model.eval(), script.step) as evaluator, torch.no_grad():
        results = [(evaluator(texts(number)), evaluator.schedule.computed < 1) for number in range(NUM_BATCHES)]
    return [loss for loss, _ in results], [is_optimized for _, is_optimized in results]


def undisturbed(run):
    """Return the plain loop's results, the gain of a run without a signal, and that run's number of calls."""
    plain, script = Script(lambda _: None), Script(lambda _: None)
    model = plain.model.train(run is not evaluate)
    losses = [plain.step(model, texts(number)) for number in range(NUM_BATCHES)]
    sum(losses).backward()
    _, gain = run(script)
    assert any(gain)
    return losses if run is evaluate else [weight.grad for weight in model.parameters()], gain, len(script.calls)


def some_of(calls):
    """Return six calls from the first to the last, which include those of checks, audits and real attempts."""
    return sorted({calls[position * (len(calls) - 1) // 5] for position in range(6)})


def sending_in(call):
    return lambda current: signal.raise_signal(NUMBER) if current == call else None


def assert_close(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("run", [train, evaluate])
def test_a_signal_in_a_call_of_the_step(run, capsys):
    wanted, wanted_gain, num_calls = undisturbed(run)
    for call in some_of(range(num_calls)):
        script = Script(sending_in(call))
        signal.signal(NUMBER, script.handle)
        found, gain = run(script)
        script.assert_handled(capsys)
        assert_close(found, wanted)
        assert gain == wanted_gain


def test_a_flag_that_is_set_during_the_first_check_stays(capsys):
    script = Script(sending_in(0))
    signal.signal(NUMBER, script.handle)
    with launched(script) as (gradient, compute):
        assert gradient.backward(texts(), compute, scale=1.0, sync=True).step.schedule.computed < 1
    script.assert_handled(capsys)


def test_each_of_several_signals_counts(capsys):
    script = Script(lambda call: [signal.raise_signal(NUMBER) for _ in range(3 * (call == 0))])
    signal.signal(NUMBER, script.handle)
    train(script)
    script.assert_handled(capsys, times=3)


def test_a_step_that_sends_itself_a_signal_does_so_once_for_each_batch(capsys):
    script = Script(lambda _: signal.raise_signal(NUMBER))
    signal.signal(NUMBER, script.handle)
    assert all(train(script)[1])
    script.assert_handled(capsys, times=NUM_BATCHES)


def test_the_step_sees_the_scripts_handler_and_may_install_another(capsys):
    def original(*_):
        raise AssertionError("this handler has been replaced")

    def install(_):
        found.append((signal.getsignal(NUMBER), signal.signal(NUMBER, handler), signal.getsignal(NUMBER)))
        if len(found) == 1:
            signal.raise_signal(NUMBER)

    script, found = Script(install), Log()
    handler = partial(script.handle)
    signal.signal(NUMBER, original)
    with launched(script) as (gradient, compute):
        assert gradient.backward(texts(), compute, scale=1.0, sync=True).step.schedule.computed < 1
    assert set(found) == {(original, original, handler)}
    assert signal.getsignal(NUMBER) is handler
    script.assert_handled(capsys)


@pytest.mark.parametrize("run", [train, evaluate])
@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, TimeoutError])
def test_what_a_handler_raises_reaches_the_script(run, error, capsys):
    def leave(*_):
        script.handle()
        raise error

    script = Script(sending_in(2))
    signal.signal(NUMBER, leave)
    with pytest.raises(error):
        run(script)
    script.assert_handled(capsys)
    assert signal.getsignal(NUMBER) is leave


def test_pythons_own_handler_for_ctrl_c_does_not_wait():
    script = Script(sending_in(0))
    signal.signal(NUMBER, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        train(script)
    assert len(script.calls) == 1


def hanging_in(call):
    def hang(current):
        if current == call:
            with suppress(BaseException):
                signal.raise_signal(NUMBER)
                threading.Event().wait()

    return hang


@pytest.mark.parametrize("run", [train, evaluate])
def test_a_watchdog_ends_a_step_that_hangs(run, monkeypatch):
    monkeypatch.setattr(signals, "PATIENCE", 0.0)
    signal.signal(NUMBER, lambda *_: sys.exit("the step hangs"))
    with pytest.raises(SystemExit, match="the step hangs"):
        run(Script(hanging_in(2)))
    assert signal.getsignal(signal.SIGURG) == signal.SIG_DFL


@pytest.mark.parametrize("run", [train, train_overlapping, evaluate])
def test_a_call_that_is_stopped_for_a_handler_leaves_no_trace(run, monkeypatch, capsys):
    wanted, wanted_gain, num_calls = undisturbed(run)
    monkeypatch.setattr(signals, "PATIENCE", 0.0)
    first_repeatable = 2 if run is not train else 0  # the first batches of the other two run plainly
    for call in some_of(range(first_repeatable, num_calls)):
        script = Script(hanging_in(call))
        signal.signal(NUMBER, script.handle)
        found, gain = run(script)
        script.assert_handled(capsys)
        assert_close(found, wanted)
        assert gain == wanted_gain or run is train_overlapping


@pytest.mark.parametrize("run", [train, evaluate])
def test_what_a_stopped_call_has_collected_is_removed(run, monkeypatch):
    class Collecting(Script):
        def step(self, model, batch):
            self.sizes.append(len(batch["ids"]))
            return super().step(model, batch)

    monkeypatch.setattr(signals, "PATIENCE", 0.0)
    counting = Collecting(lambda _: None)
    counting.sizes = []
    run(counting)
    script = Collecting(hanging_in(len(counting.calls) - 1))
    script.sizes = []
    signal.signal(NUMBER, script.handle)
    assert any(run(script)[1])
    assert script.sizes == [len(texts(number)["ids"]) for number in range(NUM_BATCHES)]


def test_a_step_that_limits_its_own_time_runs_once_and_gets_its_error():
    def time_out(*_):
        raise TimeoutError

    def wait_with_limit(_):
        try:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)
            while True:
                pass
        except TimeoutError:
            timeouts.append("timeout")

    timeouts, previous = Log(), signal.signal(signal.SIGVTALRM, time_out)
    try:
        with pytest.warns(wavelet.ScheduleWarning, match="the step sets a timer for a signal"):
            train(Script(wait_with_limit))
    finally:
        signal.signal(signal.SIGVTALRM, previous)
    assert len(timeouts) == NUM_BATCHES


def send_overdue_signal():
    """The first signal waits, and the second finds it overdue."""
    for _ in range(2):
        signal.raise_signal(NUMBER)


class InterruptedAutocast(torch.autocast):
    def __exit__(self, *error):
        send_overdue_signal()
        return super().__exit__(*error)


def leave_autocast():
    with InterruptedAutocast("cpu", torch.bfloat16):
        pass


def switch_gradients():
    was_enabled = torch.is_grad_enabled()
    torch.set_grad_enabled(not was_enabled)
    send_overdue_signal()
    torch.set_grad_enabled(was_enabled)


@pytest.mark.parametrize("run", [train, evaluate])
@pytest.mark.parametrize(("change_mode", "is_stopped"), [(leave_autocast, False), (switch_gradients, True)])
def test_a_stopped_call_leaves_the_modes_of_torch_as_they_were(run, change_mode, is_stopped, monkeypatch):
    """The last call gets the signal. If it is leaving a context then, it runs to its end and is not repeated."""

    def act(call):
        modes.append((torch.is_autocast_enabled("cpu"), torch.is_grad_enabled()))
        if call == interrupted:
            change_mode()

    wanted, _, num_calls = undisturbed(run)
    monkeypatch.setattr(signals, "PATIENCE", 0.0)
    monkeypatch.setattr(signals, "_REMINDER", None)  # which would come at a moment that depends on the load
    signal.signal(NUMBER, lambda *_: None)
    modes, interrupted = Log(), num_calls - 1
    assert_close(run(Script(act))[0], wanted)
    assert set(list(modes)[num_calls:]) == ({(False, run is train)} if is_stopped else set())
    assert (torch.is_autocast_enabled("cpu"), torch.is_grad_enabled()) == (False, True)


def test_a_watchdog_ends_a_step_that_hangs_in_a_context_manager(monkeypatch):
    @contextmanager
    def waiting():
        signal.raise_signal(NUMBER)
        threading.Event().wait()
        yield

    def hang(_):
        with waiting():
            pass

    monkeypatch.setattr(signals, "PATIENCE", 0.0)
    signal.signal(NUMBER, lambda *_: sys.exit("the step hangs"))
    with pytest.raises(SystemExit, match="the step hangs"):
        train(Script(hang))
