"""The paper's experiment on two hosts runs, pairs its rounds, and stores what the simulator and the picture need."""

import sys
from pathlib import Path

import pytest

from wavelet.tools.bench.hosts import why_not

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "benchmarks"))

from helpers import harness
from papers.two_hosts import link, run, simulate, systems, tables


@pytest.mark.distributed
@pytest.mark.skipif(why_not() is not None, reason=f"needs_namespaces: {why_not()}")
def test_a_tiny_model_is_measured_simulated_and_drawn(tmp_path, capsys, monkeypatch):
    path = str(tmp_path / "results.json")
    run.main([str(tmp_path), "--models", "tiny", "--rounds", "1", "--systems", *systems.NUM_COPIES, "--json", path])
    printed = capsys.readouterr().out
    run.main(["--models", "tiny", "--json", path])
    assert capsys.readouterr().out == printed

    case = harness.read_cases(path)["tiny"]
    assert all(tables.speed_of(case, name, system) for name in tables.LINKS for system in tables.TITLES)
    sent = {system: turns[0].get("sent_bytes") for system, turns in case["groups"][0]["limited"].items()}
    shares = {"ddp": 1, "ddp-2": 0.5, "default": 1, "default-2": 0.5, "neighbour": 1, "plain": 0, "computing": 0}
    shares |= {"hook": 1, "exact": 1, "exact-2": 0.5, "ddp-bf16": 0.5}
    assert {system: sent[system] / case["gradient_bytes"] for system in shares} == pytest.approx(shares, abs=0.2)

    simulate.main([path])
    assert capsys.readouterr().out.count("%") == len(simulate.SYSTEMS)

    monkeypatch.syspath_prepend(ROOT / "docs" / "pictures")
    picture = pytest.importorskip("two_hosts", exc_type=ImportError)
    for axes, system in zip(picture.draw(case).axes, picture.PANELS, strict=True):
        assert f"{tables.seconds_of(case, 'limited', system)[0]:.2f} s per batch" in axes.get_title("left")
        assert [label.get_text() for label in axes.texts[-6:]] == list("123456")  # on the row of sending


def test_a_failed_model_does_not_end_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(harness, "run_ranks", lambda *arguments, **task: False)
    with pytest.raises(SystemExit, match="failed: bert, tiny"):
        run.main([str(tmp_path), "--models", "bert", "tiny", "--json", str(tmp_path / "results.json")])


def test_the_largest_model_has_one_asynchronous_engine_at_a_time():
    wanted = [["neighbour", "computing"], ["default", "exact", "default-2"], ["exact-2", "ddp-bf16"]]
    wanted += [["predicted"], ["no-kernels"]]
    assert systems.groups_for(575_000_000) == wanted


def test_groups_are_compared_through_their_own_turns_of_ddp():
    groups = [{"ddp": 4, "neighbour": 1}, {"ddp": 8, "default": 4}]
    case = {"groups": [{"limited": {name: [{"seconds": group[name]}] for name in group}} for group in groups]}
    assert tables.speed_of(case, "limited", "default") == [2]
    assert tables.speed_of(case, "limited", "neighbour", over="default") == [2]
    assert tables.speed_of(case, "limited", "predicted") == []


def test_only_a_simulated_host_has_an_adjustable_link(monkeypatch):
    monkeypatch.setattr(link, "ip", lambda *arguments: "\n")
    with pytest.raises(RuntimeError, match="not on a simulated host"):
        link.AdjustableLink()


def test_the_manual_has_the_stored_speeds():
    page = (ROOT / "docs" / "paper.md").read_text(encoding="utf-8")
    stored = harness.read_cases(ROOT / "benchmarks" / "papers" / "two_hosts" / "results.json")
    speeds = tables.speed_rows([stored[name] for name in run.PUBLISHED], "limited")
    assert len(speeds) == len(tables.TITLES) - 1  # all but the hook
    for row in speeds:
        assert f"| {' | '.join(row)} |" in page
