"""Memray sees the built-in jobs hold no more than their plans promise."""

import itertools
import json

import pytest

import wavelet
import wavelet.jobs
from tests.families.training import budget_kept, built_in
from tests.support.held_memory import _peak_of, most_held

pytest.importorskip("memray")


CASES = [("digits-cnn", "1.0x"), ("digits-mobile", "1.25x"), ("char-lstm", "2.0x")]


@pytest.mark.ci_cases("char-lstm-*")
@pytest.mark.parametrize(("name", "budget"), CASES)
def test_memray_sees_no_more_than_was_promised(name, budget):
    job = wavelet.jobs.load(name, seed=0, batch_size=None)
    source = wavelet.LoaderPosition(job.loader)
    options = {"clip_grad_norm": job.clip_grad_norm, "scheduler": job.scheduler, "waves": 2, "budget": budget}

    def train():
        for batch in itertools.islice(source, 8):
            engine.step(batch)
        engine.drain()

    with wavelet.Wavelet(job.model, job.optimizer, job.loss, update="predicted", **options) as engine:
        train()
        measured = most_held(engine, train)
    plan = engine.plan
    assert measured <= plan.resting_bytes + plan.peak_step_bytes
    assert measured - plan.resting_bytes >= 0.5 * plan.one_wave_step_bytes, "or nothing was measured"


def test_the_default_rule_keeps_its_budget_too():
    family = built_in("char-lstm")
    assert 0.5 < budget_kept(family, [family.batch(0)] * 2) <= 1


def test_the_arenas_of_pythons_objects_do_not_count_even_if_the_same_call_allocates():
    size = 2**16
    text = json.dumps(["x" * size, 1000 * [50 * [[[[0]]]]]])  # small lists, which fill a dozen arenas
    assert size < _peak_of(lambda: json.loads(text)) < 2**20
