"""`wavelet bench`: tables, verdict and results; what it refuses."""

import json
from pathlib import Path

import pytest
from scipy.stats import binomtest

from wavelet.jobs import load
from wavelet.tools.cli.bench_paired import describe_chance

from .conftest import write_job


@pytest.mark.distributed
def test_everything_but_compiled(here, tiny, tmp_path):
    code, printed = here("bench", tiny, "--steps", 5, "--rounds", 1, "--no-compile", "--update", "neighbour",
                         "--allocators", "glibc", "--json", "out.json")  # fmt: skip
    assert (code, printed.err) == (0, "")
    assert "tiny under glibc: 6 batches, 1 round" in printed.out
    assert "Wavelet neighbour: " in printed.out
    assert max(map(len, printed.out.splitlines())) <= 80
    document = json.loads((tmp_path / "out.json").read_text())
    assert document.keys() == {
        *("schema_version", "command", "command_line", "machine", "versions", "options"),
        *("measurements", "failures", "rows", "verdicts", "geometric_means"),
    }
    assert document["command_line"].startswith("wavelet bench ")
    assert document["failures"] == []
    runs = {run["system"]["name"]: run for run in document["measurements"]}
    assert list(runs) == document["options"]["systems"]
    assert {"plain, 1 thread", "Wavelet neighbour", "DDP", "Wavelet, one wave"} <= set(runs)
    assert {run["samples"] for run in runs.values()} == {48}
    one_wave, plain = runs["Wavelet, one wave"], runs["plain, 1 thread"]
    assert one_wave["validation_loss"] == pytest.approx(plain["validation_loss"])
    assert runs["ceiling: 2 × plain"]["validation_loss"] is None
    assert runs["DDP"]["validation_loss"] is not None
    assert runs["DDP"]["peak_resident_bytes"] > 1.5 * plain["peak_resident_bytes"]
    (verdict,) = document["verdicts"]
    assert verdict["best_rule"] == "neighbour"
    assert verdict["compiling_helps"] is None


def test_demo(here, tiny):
    code, printed = here("bench", tiny, "--against", "plain", "--demo", "--rounds", 1, "--seconds", 0.1)
    assert code == 0
    assert printed.err == "The first step is done.\n"
    assert "Wavelet synchronous" in printed.out
    assert "DDP" not in printed.out


def test_the_paired_demo_shows_its_progress_without_a_terminal(here, tiny):
    code, printed = here("bench", tiny, "--rows", "default", "--demo", "--rounds", 2, "--steps", 2)
    assert code == 0
    assert [line.partition(",")[0] for line in printed.err.splitlines() if line.startswith("Wavelet: ")] == [
        *("Wavelet: round 1 of 2", "Wavelet: round 2 of 2")
    ]


def range_by_chance(num_right, num_samples):
    lowest, highest = binomtest(num_right, num_samples).proportion_ci(method="wilson")
    return f"On {num_samples} validation samples, chance allows an accuracy of {lowest:.0%} to {highest:.0%}."


def test_the_demo_says_how_far_its_accuracy_varies(here):
    code, printed = here(
        "bench", "digits-cnn", "--rows", "default", "--demo", "--rounds", 1, "--steps", 1, "--json", "a"
    )
    written = json.loads(Path("a").read_text())["paired"][0]["rows"]["written"]
    num_samples = sum(len(labels) for _, labels in load("digits-cnn").validation)
    assert (code, written["validation_samples"]) == (0, num_samples)
    assert range_by_chance(round(written["validation_accuracy"] * num_samples), num_samples) in printed.out


@pytest.mark.parametrize("num_right", [0, 1, 145, 191])
def test_chance_has_a_range_at_any_accuracy(num_right):
    said = describe_chance(num_right / 191, 191)
    assert said.startswith(range_by_chance(num_right, 191))
    assert max(map(len, said.splitlines())) <= 80


def test_a_job_that_only_fails_while_training(wavelet, tmp_path):
    done = wavelet("bench", write_job(tmp_path / "late.py", loss="1 / 0"), "--steps", 4)
    assert done.returncode == 1
    assert 'late.py", line' in done.stderr
    assert done.stderr.splitlines()[-1] == "wavelet: the run failed: ZeroDivisionError: division by zero"


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["char-lstn"], "did you mean char-lstm?"),
        (["{tiny}", "--against", "plain,horovod"], "'horovod' is not one of plain, ddp"),
        (["{tiny}", "--waves", "1"], "--waves"),
        (["{tiny}", "--rounds", "0"], "--rounds"),
        (["{tiny}", "--steps", "4", "--seconds", "2"], "--steps or --seconds, not both"),
        (["{tiny}", "--allocators", "hoard"], "'hoard' is not one of"),
        (["{tiny}", "--json", "missing/out.json"], "there is no folder missing"),
        ([], "JOB"),
    ],
)
def test_refusals(tiny, tmp_path, monkeypatch, capsys, arguments, sentence):
    from wavelet.tools.cli.app import run

    monkeypatch.chdir(tmp_path)
    assert run(["bench", *(argument.format(tiny=tiny) for argument in arguments)]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert sentence in printed.err
    assert len(printed.err.splitlines()) == 1


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--rate", "500mbit"], "--rate limits the bandwidth between ranks: give --ranks too"),
        (["--ranks", "1"], "--ranks"),
        (["--ranks", "2", "--waves", "2", "--demo"], "--waves, --demo cannot be combined with --ranks"),
        (["--ranks", "2", "--rate", "fast"], "the bandwidth 'fast' makes no sense"),
        (["--ranks", "2", "--rate", "1gbit"], "not available here: it is Tuesday"),
        (["--exchange", "LocalSGD(8)"], "--exchange compares distributed strategies: give --ranks too"),
        (["--ranks", "2", "--exchange", "LokalSGD(8)"], "LokalSGD(8) is not known: give one of AllReduce, Bias"),
        (["--ranks", "2", "--exchange", "AllReduce()"], "AllReduce() has no period: give one of updates"),
    ],
)
def test_refusals_over_ranks(tiny, monkeypatch, capsys, arguments, sentence):
    from wavelet.tools.cli.app import run
    from wavelet.tools.cli.bench import bench

    monkeypatch.setitem(bench.__globals__, "why_not", lambda: "it is Tuesday")
    assert run(["bench", tiny, *arguments]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert sentence in printed.err
    assert len(printed.err.splitlines()) == 1


@pytest.mark.distributed
def test_over_two_ranks(tiny, tmp_path, monkeypatch, capsys, forked_workers):
    """DDP and the limits; the others have tests of their own."""
    from wavelet.tools.bench.systems import System
    from wavelet.tools.cli.app import run
    from wavelet.tools.cli.bench_systems import bench_systems

    systems = [System("ceiling", processes=2), System("all-reduce", processes=2), System("ddp", processes=2)]
    monkeypatch.setitem(bench_systems.__globals__, "BUCKETS", (25,))
    monkeypatch.setitem(bench_systems.__globals__, "choose_systems_over_ranks", lambda ranks, threads, tuned: systems)
    target = tmp_path / "out.json"
    assert run(["bench", tiny, "--ranks", "2", "--steps", "3", "--rounds", "1", "--allocators", "glibc",
                "--json", str(target)]) == 0  # fmt: skip
    printed = capsys.readouterr().out
    assert "tiny under glibc, 2 ranks, loopback: 4 batches a rank, 1 round" in printed
    assert "fp32: Wavelet could not be measured." in printed
    document = json.loads(target.read_text())
    assert document.keys() == {
        *("schema_version", "command", "command_line", "machine", "versions", "options"),
        *("measurements", "failures", "rows", "verdicts", "sent_bytes_are"),
    }
    assert (document["options"]["ranks"], document["sent_bytes_are"]) == (2, "computed")
    assert [run["system"]["name"] for run in document["measurements"]] == [system.name for system in systems]
    rows, ddp = {row["system"]["kind"]: row for row in document["rows"]}, document["measurements"][-1]
    assert (ddp["batches"], ddp["system"]["views"], ddp["system"]["static_graph"]) == (4, True, False)
    assert rows["ddp"]["seconds_per_batch"] == ddp["seconds_per_batch"] == ddp["seconds"] / 4
    assert (ddp["sent_bytes_per_batch"], ddp["busy_seconds_per_batch"]) == (4 * 49, ddp["busy_seconds"])
    limit = max(rows[kind]["seconds_per_batch"] for kind in ("ceiling", "all-reduce"))
    assert document["verdicts"][0]["limit_seconds"] == limit


@pytest.mark.distributed
def test_strategies_over_two_ranks(tiny, tmp_path, monkeypatch, capsys, forked_workers):
    """Each with whole periods; the model that is evaluated is the mean of the ranks."""
    from wavelet.tools.bench.systems import choose_strategies
    from wavelet.tools.cli.app import run
    from wavelet.tools.cli.bench import bench

    def few(*arguments):
        return [system for system in choose_strategies(*arguments) if system.kind != "accelerate"][1:]

    monkeypatch.setitem(bench.__globals__, "choose_strategies", few)
    target = tmp_path / "out.json"
    assert run(["bench", tiny, "--ranks", "2", "--steps", "6", "--rounds", "1", "--allocators", "glibc",
                "--exchange", "LocalSGD(period=4)", "--json", str(target)]) == 0  # fmt: skip
    printed = capsys.readouterr().out
    assert "8 batches a rank, 1 round" in printed
    assert "LocalSGD(period=4): " in printed
    assert "4 × fewer bytes, loss " in printed
    runs = {run["system"]["name"]: run for run in json.loads(target.read_text())["measurements"]}
    assert list(runs) == ["DDP", "DDP, bf16", "torch's post-local SGD", "LocalSGD(period=4)"]
    theirs, ours = runs["torch's post-local SGD"], runs["LocalSGD(period=4)"]
    assert theirs["validation_loss"] == pytest.approx(ours["validation_loss"], rel=1e-4)


def test_tcmalloc_is_refused_where_it_is_missing(tiny, monkeypatch, capsys):
    from wavelet.devices import allocator
    from wavelet.tools.cli.app import run

    monkeypatch.setattr(allocator, "find_tcmalloc", lambda: None)
    assert run(["bench", tiny, "--allocators", "tcmalloc"]) == 2
    assert "apt-get install libtcmalloc-minimal4" in capsys.readouterr().err
