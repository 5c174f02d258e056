"""Timing changes no bit, and an error in any microbatch loses that batch alone."""

import io
import threading
from functools import partial

import pytest
import torch

import wavelet
from tests.support.logs import Log
from tests.support.models import assert_same, trained_weights
from tests.support.texts import Text, next_token, texts
from tests.support.timing import Delays, unnoticed

pytestmark = pytest.mark.usefixtures("large_models")


def sleeping(model, seed):
    delays = Delays(seed)

    def hook(module, inputs, output):
        delays()
        if output.requires_grad:
            output.register_hook(unnoticed(delays))

    for module in model.modules():
        module.register_forward_hook(hook)
    return model


def failing(engines, where, at, error):
    """A loss that raises in the forward or the backward of the microbatch with this number."""
    calls = Log()

    def fail(*_):
        raise error

    def loss(model, batch):
        calls.extend([None] * (not engines[0].checking))
        if engines[0].checking or len(calls) != at + 1:
            return next_token(model, batch)
        hook = (
            fail if where == "forward" else lambda module, inputs, _: inputs[0].register_hook(unnoticed(fail)) and None
        )
        # The input of attention's output layer is never deferred, so it can have a hook.
        with model.layers[-1].out.register_forward_hook(hook):
            return next_token(model, batch)

    return loss


CASES = {
    "tick-tock": (partial(Text, dropout=0.2), next_token, {"microbatches": "auto"}),
    "three waves": (partial(Text, dropout=0.2), next_token, {"waves": 3, "microbatches": "auto"}),
    "budget": (partial(Text, dropout=0.2), next_token, {"budget": "1.2x", "microbatches": "auto"}),
}


@pytest.mark.parametrize("case", CASES)
def test_random_sleeps_and_a_resume_change_no_bit(case):
    make, loss, options = CASES[case]
    data = [texts(seed) for seed in range(6)]
    torch.set_num_threads(options.get("waves", 2))

    def train(seed, batches, state=None):
        model, file = sleeping(make(), seed), io.BytesIO()
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), loss, accumulate=2, **options) as engine:
            if state:
                engine.load_state_dict(torch.load(io.BytesIO(state)))
            for batch in batches:
                engine.step(batch)
            torch.save(engine.state_dict(), file)
        assert engine.schedule.waves == options.get("waves", 2)
        return trained_weights(model), file.getvalue()

    wanted, _ = train(0, data)
    assert_same(train(1, data)[0], wanted)
    assert_same(train(2, data[3:], train(3, data[:3])[1])[0], wanted)


@pytest.mark.ci_cases("0-backward", "1-forward", "3-*")
@pytest.mark.parametrize("where", ["forward", "backward"])
@pytest.mark.parametrize("microbatch", range(4))
def test_an_error_reaches_the_caller_and_loses_nothing_else(where, microbatch):
    found = []
    for at in (-1, 4 + microbatch):
        model, engines, error = Text(), [], KeyError("mine")
        optimizer = torch.optim.Adam(model.parameters())
        with wavelet.Wavelet(
            model, optimizer, failing(engines, where, at, error), microbatches=4, accumulate=2
        ) as engine:
            engines.append(engine)
            engine.step(texts(0))
            if at > 0:
                with pytest.raises(KeyError) as raised:
                    engine.step(texts(1))
                assert raised.value is error
                assert raised.traceback[-1].name == "fail"
                assert not optimizer.state
            engine.step(texts(2))
        found.append(trained_weights(model))
    assert_same(*found)


@pytest.mark.parametrize(("all_threads", "wanted"), [(True, [2, 1, 1, 1]), (False, [1, 1, 1, 1])])
def test_a_forward_runs_on_the_callers_thread_beside_the_backward_before_it(all_threads, wanted):
    seen, meeting = [], threading.Barrier(2, timeout=60)

    def meet(*_):
        meeting.wait()

    def loss(model, batch):
        value = next_token(model, batch)
        if not engine.checking:
            seen.append((threading.current_thread(), torch.get_num_threads()))
            if len(seen) == 1:
                value.register_hook(unnoticed(meet))
            elif len(seen) == 2:
                meet()
        return value

    with wavelet.Wavelet(Text(), None, loss, microbatches=4, all_threads=all_threads) as engine:
        engine.backward(texts())
    assert seen == [(threading.current_thread(), threads) for threads in wanted]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"microbatches": 0}, "microbatches=0"),
        ({"trim": "yes"}, "trim='yes'"),
        ({"split": 2}, "split is a int"),
        ({"microbatches": 2, "divide": False}, "leave one out"),
        ({"split": len, "update": "delayed"}, "needs update='synchronous'"),
        ({"update": "predicted"}, "keeps them apart"),
    ],
)
def test_refused_options(options, message):
    model = Text()
    with pytest.raises(ValueError, match=message):
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, **options) as engine:
            engine.backward(texts())


def test_each_action_is_a_range_in_a_profile_of_all_threads():
    config = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with wavelet.Wavelet(Text(), None, next_token, microbatches=4) as engine:
        engine.backward(texts())
        with torch.profiler.profile(experimental_config=config) as profile:
            engine.backward(texts())
    ranges = {each.name: each for each in profile.events() if each.name.startswith("wavelet ")}
    assert ranges.keys() == {f"wavelet {each.kind} {each.microbatch}" for each in engine.schedule.actions}
    assert ranges["wavelet backward 0"].thread != ranges["wavelet forward 0"].thread
    assert any("Backward" in each.name for each in ranges["wavelet backward 0"].cpu_children)
