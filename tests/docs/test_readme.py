"""The README's figures, and the manual's tables for text, images and accuracy, are those of the stored results."""

import importlib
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
    from helpers.best_peer import AS_WRITTEN, mean_of, over, over_best

    texts, images = chart.stored_jobs().values()
    assert (set(texts), set(images)) == (set(chart.text.CASES), set(chart.images.CASES))
    assert set(chart.TITLES) == {*texts, *images}
    for title, jobs in chart.stored_jobs().items():
        written = mean_of(over(systems, AS_WRITTEN) for systems in jobs.values())
        best = mean_of(map(over_best, jobs.values()))
        speeds = (f"{speed:.2f}×" for speed in (written.speed, best.speed))
        memories = f"{written.memory:.0%} | {best.memory:.0%}"
        assert f"| {title}, {len(jobs)} jobs | {' | '.join(speeds)} | {memories} |" in README.replace("*", "")


def assert_published(rows, name="benchmarks.md"):
    page = (ROOT / "docs" / name).read_text(encoding="utf-8").replace("*", "")
    assert rows
    for row in rows:
        assert " ".join(f"| {' | '.join(row)} |".split()) in page


def test_the_tables_are_those_of_the_stored_rounds(chart):
    from helpers.best_peer import table_of

    for script in chart.text, chart.images:
        assert_published(table_of(script.stored_jobs(), script.PEERS))


@pytest.mark.parametrize(
    "name", ["speed.accuracy.run", "speed.images.ingredients", "speed.ways_in.run", "speed.whole_runs.run"]
)
def test_a_script_prints_the_published_table(monkeypatch, name):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    script = importlib.import_module(name)
    assert_published(script.table_of(script.RESULTS))


def test_the_whole_runs_with_bf16_units(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    script = importlib.import_module("speed.whole_runs.run")
    for precision, suffix in ("float32", ""), ("bf16", script.BF16):
        *rows, _mean = script.table_of(script.RESULTS.with_name(script.harness.WITH_BF16_UNITS), suffix)
        assert "`own_loop`" in {name for name, *_ in rows}  # the README cites it
        assert_published([[name, precision, *cells] for name, _, *cells in rows])


def test_the_whole_runs(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    script = importlib.import_module("speed.whole_runs.run")
    rows = script.table_of(script.RESULTS)
    titles = {
        "`sft`": "TRL: SmolLM2-135M with LoRA",
        "`classifier`": "Trainer: a MiniLM classifier",
        "`own_loop`": "Own loop: a MiniLM classifier",
        "`embeddings`": "sentence-transformers: MiniLM",
        "`resnet`": "Lightning: ResNet-18",
    }
    assert {name for name, *_ in rows} == {*titles, "Geometric mean"}
    for name, _, plain, ours, speed, _ in rows:
        row = f"| {titles.get(name, name)} | {plain} | {ours} | {speed.split()[0]}× |"
        assert " ".join(row.split()) in README.replace("*", "")


def test_the_speed_of_tick_tock():
    stored = json.loads((ROOT / "benchmarks/papers/paper/data_parallel.json").read_text(encoding="utf-8"))
    speeds = []
    for model in stored["paper"]:
        rows = (model["rows"][f"{system}, 4 batches per update"] for system in ("plain", "overlapped accumulation"))
        rounds = zip(*(row["seconds_per_sample"] for row in rows), strict=True)
        speeds.append(statistics.median(plain / ours for plain, ours in rounds))
    assert f"averages {statistics.geometric_mean(speeds):.2f}× the plain loop's speed" in README


def test_the_speeds_of_the_waves_on_two_hosts(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    script = importlib.import_module("multi_rank.waves.run")
    rows = script.table_of(script.RESULTS)
    assert len(rows) == len(script.CASES)
    assert_published(rows, "waves.md")
    assert_published(script.table_of(script.RESULTS.with_name("rule.json"), script.WITH_RULE), "script-updates.md")
    for title, _, _, over_launcher, over_python, *_ in rows:
        assert f"| {title} | {over_python.split()[0]}× | {over_launcher.split()[0]}× |" in README.replace("*", "")
