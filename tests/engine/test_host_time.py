"""The Python code of a step stays short, and the cost model counts what is left of it as serial."""

from itertools import product

import pytest
import torch
from torch.nn import functional as F
from wavelet.optimizations.skipping.rows import PendingRows
from wavelet.safety.checks.probe import Probed

import wavelet
from tests.records.calls import counting_calls
from tests.support.processors import WITHOUT_BF16, imitate
from tests.support.texts import Text, assert_plain, classify, logits, next_token, path_of, texts
from wavelet.batch import cost
from wavelet.tools.bench import host_time


@pytest.mark.parametrize(("name", "for_each_operator"), [(host_time.ENCODER, 17), (host_time.DECODER, 20)])
def test_a_step_that_skips_makes_few_python_calls(name, for_each_operator, large_models, monkeypatch):
    # With bf16 units, each linear layer also asks whether to round its rows. With a kernel for float32 products, as on
    # AMD's AVX-512, each step also searches all modules for a large weight.
    imitate(monkeypatch, **WITHOUT_BF16)
    model, batch = host_time.narrow_model(name)
    with wavelet.Wavelet(model, None, host_time.loss_of, microbatches=1, skip=True) as engine:
        for _ in range(3):
            engine.backward(batch)
        with counting_calls() as calls:
            engine.backward(batch)
    assert path_of(engine.schedule) == "whole skipping"
    operators = host_time.count_operators(lambda: host_time.loss_of(model, batch))
    assert calls["named_modules"] < len(list(model.modules()))
    assert calls.total() < for_each_operator * operators, (calls.total() / operators, calls.most_common(10))


def test_only_the_layers_whose_tokens_are_selected_wait_also_after_resuming(large_models, monkeypatch):
    def first_token(model, batch):
        return F.cross_entropy(logits(model, batch)[:, 0], batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, first_token, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, first_token, texts(), path="whole skipping")
        computed, state = engine.schedule.computed, engine.state_dict()
    waiting = []
    begin = PendingRows.__init__

    def note(rows, *args, weight=None, **kwargs):
        waiting.extend(name for name, parameter in model.named_parameters() if parameter is weight)
        begin(rows, *args, weight=weight, **kwargs)

    monkeypatch.setattr(PendingRows, "__init__", note)
    with wavelet.Wavelet(model, None, first_token, microbatches=1, skip=True) as engine:
        engine.load_state_dict(state)
        assert_plain(engine, model, first_token, texts(), path="whole skipping")
    assert {*waiting} == {"layers.1.out.weight", "words.weight"}
    assert engine.schedule.computed == computed


def choice_for(work, threads, loss, monkeypatch):
    """Return the schedule of a model that the checks take to have ``work`` times its arithmetic."""
    measure, is_tiny = Probed.cost, cost.is_tiny

    def scaled(*args):
        found = measure(*args)
        return found._replace(per_element=work * found.per_element, weights=work * found.weights)

    with monkeypatch.context() as patch:
        patch.setattr(Probed, "cost", scaled)
        patch.setattr(cost, "is_tiny", lambda parameters, *rest: is_tiny(work * parameters, *rest))
        patch.setattr(torch, "get_num_threads", lambda: threads)
        patch.setattr(torch, "set_num_threads", lambda _: None)
        with wavelet.Wavelet(Text(), None, loss) as engine:
            engine.backward(texts(size=32))
    return engine.schedule.microbatches, engine.schedule.waves, path_of(engine.schedule)


def test_sixteen_threads_choose_as_two_do_for_an_eighth_of_the_arithmetic(monkeypatch):
    cases = list(product((2**power for power in range(3, 17, 2)), (next_token, classify)))
    of_two = [choice_for(work, 2, loss, monkeypatch) for work, loss in cases]
    assert [choice_for(8 * work, 16, loss, monkeypatch) for work, loss in cases] == of_two
    assert {(1, 1, "whole"), (1, 1, "whole skipping")} <= {*of_two}
    assert [choice_for(work, 16, loss, monkeypatch) for work, loss in cases] != of_two


@pytest.mark.parametrize(("threads", "pays"), [(2, True), (16, True), (128, False)])
def test_skipping_stops_where_the_host_would_take_longer_than_it_saves(threads, pays):
    minilm = cost.Cost(per_element=4.3e10, operators=482, weights=10**7, largest=0, saved=0)
    assert minilm.pays_to_skip(1, 0.4, threads // 2) is pays


def test_only_the_time_beside_the_hosts_is_shared_among_more_cores():
    assert host_time.on_more_cores(step=1300, host=20, measured_cores=2, cores=16) == 180
