"""The README's figures are those of the stored results."""

import json
import statistics
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())


@pytest.fixture
def chart(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "docs" / "pictures"))
    return pytest.importorskip("gain", exc_type=ImportError)


def test_the_means_leave_out_no_job(chart):
    from helpers import best_peer, image_jobs
    from speed.peers.run import CASES

    texts, images = chart.stored_jobs().values()
    assert (set(texts), set(images)) == (set(CASES), set(image_jobs.JOBS))
    assert set(chart.TITLES) == {*texts, *images}
    for jobs, name in (texts, "text"), (images, "images"):
        over_best, _ = chart.means({job: best_peer.over_best(systems) for job, systems in jobs.items()})
        assert f"**{over_best:.2f}× on {name}**" in README
    (text_speed, text_memory), (image_speed, image_memory) = (
        chart.means({job: best_peer.over(systems, best_peer.AS_WRITTEN) for job, systems in jobs.items()})
        for jobs in (texts, images)
    )
    assert f"{text_speed:.2f}× the plain loop's speed in {text_memory:.0%} of its memory" in README
    assert f"image models **{image_speed:.2f}× in {image_memory:.0%}**" in README


def test_the_steps_after_which_text_jobs_are_ahead(chart):
    from helpers.best_peer import AS_WRITTEN, DEFAULT, ahead_from

    jobs = chart.stored_jobs()["Text"]
    steps = {job: int(ahead_from(systems[DEFAULT], systems[AS_WRITTEN])) for job, systems in jobs.items()}
    with_lora = [steps.pop(job) for job in jobs if "LoRA" in chart.TITLES[job]]
    assert f"after {min(steps.values())} to {max(steps.values())} steps" in README
    assert f"LoRA after an estimated {min(with_lora)} to {max(with_lora)}." in README


def test_the_steps_after_which_convolutional_networks_are_ahead(chart):
    from speed.images.ingredients import USED
    from speed.images.run import ahead_of_written, job_of

    stored = json.loads((chart.STORED / "images" / "results.json").read_text(encoding="utf-8"))["cases"]
    steps = [int(ahead_of_written(stored[job]["rounds"], job_of(job).steps_per_turn)) for job in USED]
    assert f"convolutional networks after an estimated {min(steps)} to {max(steps)}," in README


def test_the_speed_of_tick_tock():
    stored = json.loads((ROOT / "benchmarks/papers/paper/data_parallel.json").read_text(encoding="utf-8"))
    speeds = []
    for model in stored["paper"]:
        rows = (model["rows"][f"{system}, 4 batches per update"] for system in ("plain", "exact tick-tock"))
        rounds = zip(*(row["seconds_per_sample"] for row in rows), strict=True)
        speeds.append(statistics.median(plain / ours for plain, ours in rounds))
    assert f"averages {statistics.geometric_mean(speeds):.2f}× the plain loop's speed" in README


def test_the_speed_of_the_papers_rule_on_two_hosts():
    stored = json.loads((ROOT / "benchmarks/papers/two_hosts/results.json").read_text(encoding="utf-8"))
    turns = stored["cases"]["resnet-50"]["groups"][0]["limited"]
    rule, default = (
        statistics.median(ddp["seconds"] / ours["seconds"] for ddp, ours in zip(turns["ddp"], turns[name], strict=True))
        for name in ("neighbour", "default")
    )
    assert f"has {rule:.1f}× tuned DDP's speed, where the default has {default:.1f}×" in README
