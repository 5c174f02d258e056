"""The peers train as the whole batch does, and Wavelet is compared with the fastest."""

import sys
from pathlib import Path

import pytest

from tests.support import on_gpu
from tests.support.texts import assert_close, gradients

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "benchmarks"))

from helpers import best_peer, by_hand
from speed.peers import run


@pytest.mark.parametrize(
    ("family", "divide"),
    [("bert", run.in_parts("minilm", 3)), ("llama", run.in_parts("lora", 3)), ("llama", by_hand.flattened)],
    ids=["classifier", "causal", "flattened"],
)
def test_the_parts_have_less_padding_and_the_same_gradient(family, divide):
    model, batch = on_gpu.model_of(family, device="cpu"), on_gpu.batch_of(family, 0)
    model.config.use_cache = False
    model(**batch).loss.backward()
    wanted = gradients(model)
    parts = divide(batch)
    for part, share in parts:
        (share * model(**part).loss).backward()
    assert_close(gradients(model), wanted)
    assert sum(part["input_ids"].numel() for part, _ in parts) < batch["input_ids"].numel()


@pytest.mark.parametrize(
    ("steps", "wanted"), [([1, 1, 1], "1"), ([3.5, 1, 1], "3"), ([9.5, 1, 1], "9"), ([1, 3, 3], "never")]
)
def test_the_step_from_which_we_are_ahead(steps, wanted):
    ours, theirs = {"steps": steps, "rounds": steps[1:]}, {"steps": [2, 2, 2], "rounds": [2, 2]}
    assert best_peer.ahead_from(ours, theirs) == wanted


def test_a_long_compilation_hides_no_peer_that_starts_at_once():
    measured = {"Wavelet": [30, 1], "compiled": [500, 2], "sorted": [3, 3]}
    assert run.ahead_of_all({name: {"steps": steps, "rounds": steps[1:]} for name, steps in measured.items()}) == "15"


def test_the_best_peer_gives_both_the_speed_and_the_memory():
    measured = {"Wavelet": ([1, 2], 6), "small": ([4, 8], 1), "fast": ([2, 3], 4)}
    systems = {name: {"rounds": rounds, "peak_bytes": peak} for name, (rounds, peak) in measured.items()}
    assert best_peer.over_best(systems) == ([2, 1.5], 1.5)
