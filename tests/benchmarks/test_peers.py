"""The peers train as the whole batch does, and Wavelet is compared with the fastest."""

import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import transformers

from tests.support import on_gpu
from tests.support.texts import assert_close, gradients
from wavelet.jobs.objectives import contrastive_loss
from wavelet.tools.bench.paired.sorting import contrastive_loss_in_parts, sorted_parts

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "benchmarks"))

from helpers import best_peer
from speed.text import run


@pytest.mark.parametrize(
    ("family", "divide"),
    [
        ("bert", partial(sorted_parts, count=3)),
        ("llama", partial(sorted_parts, count=3, is_causal=True)),
        ("llama", run.flattened),
    ],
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


@pytest.mark.parametrize("count", [2, 3])
def test_sorted_parts_give_the_contrastive_gradient_from_fewer_tokens(count):
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=50, hidden_size=16, num_hidden_layers=1, num_attention_heads=2)
    model = transformers.BertModel(config, add_pooling_layer=False).eval()
    batch = {}
    for side, lengths in ("anchor", [4, 2, 7, 3]), ("positive", [3, 12, 6, 5]):
        mask = (torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]).long()
        batch |= {f"{side}_input_ids": torch.randint(1, 50, mask.shape) * mask, f"{side}_attention_mask": mask}
    contrastive_loss(model, batch).backward()
    wanted, sizes = gradients(model), []
    model.embeddings.word_embeddings.register_forward_pre_hook(lambda _, ids: sizes.append(ids[0].numel()))
    contrastive_loss_in_parts(model, batch, count).backward()
    assert_close(gradients(model), wanted)
    assert len(sizes) == count
    assert sum(sizes) < 4 * (7 + 12)


@pytest.mark.parametrize(
    ("steps", "wanted"), [([1, 1, 1], "1"), ([3.5, 1, 1], "3"), ([9.5, 1, 1], "9"), ([1, 3, 3], "never")]
)
def test_the_step_from_which_we_are_ahead(steps, wanted):
    ours, theirs = {"steps": steps, "rounds": steps[1:]}, {"steps": [2, 2, 2], "rounds": [2, 2]}
    assert best_peer.ahead_from(ours, theirs) == wanted


def system(first, step, *, peak=1):
    steps = [first, step, step]
    return {"steps": steps, "first_steps": 1, "rounds": steps[1:], "peak_bytes": peak}


def test_the_best_peer_of_a_run_may_be_one_that_starts_sooner():
    systems = {"Wavelet": system(101, 1, peak=6), "compiled": system(900, 2, peak=4), "sorted": system(3, 3)}
    assert best_peer.over_best(systems) == ([2, 2], 900 / 400, 1.5)


def test_the_first_turn_is_no_round():
    turns = [{"seconds": seconds, "peak_bytes": 1} for seconds in (9, 2, 4, 2, 2)]
    assert best_peer.summary_of(turns, steps_per_turn=2, turns_per_round=2) == {
        "steps": [9, 9, 2, 2, 4, 4, 2, 2, 2, 2],
        "first_steps": 2,
        "rounds": [3, 2],
        "peak_bytes": 1,
    }


def test_the_interval_of_the_accuracy_is_students():
    from scipy import stats

    from speed.accuracy.run import interval

    differences = [0.5, -0.25, 0.1, -0.9, 0.3]
    assert interval(differences)[1:] == pytest.approx(stats.ttest_1samp(differences, 0).confidence_interval(0.95))


@pytest.mark.parametrize(("resume", "seeds_run", "first_accuracy"), [(False, {0, 1}, 0.75), (True, {1}, 0.5)])
def test_a_stored_seed_is_kept_only_when_resuming(monkeypatch, tmp_path, resume, seeds_run, first_accuracy):
    from speed.accuracy import run

    path, seeds = tmp_path / "results.json", set()
    monkeypatch.setattr(run, "fine_tune", lambda *_: {"accuracy": 0.5})
    run.measure("text", tmp_path, path, 1, resume=False)
    monkeypatch.setattr(run, "fine_tune", lambda *arguments: seeds.add(arguments[-1]) or {"accuracy": 0.75})
    run.measure("text", tmp_path, path, 2, resume=resume)
    assert seeds == seeds_run
    assert run.stored_seeds(path, "text")["text, seed 0"][run.PLAIN]["accuracy"] == first_accuracy
