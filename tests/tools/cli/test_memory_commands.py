"""`wavelet profile`, `plan`, `advise`, and what `train` does under a budget."""

import json

import pytest

from wavelet import Plan, Profile
from wavelet._utils.text.tables import significant
from wavelet.planning import ShardingPlan
from wavelet.tools.cli.advise import judge
from wavelet.waves.schedules import Schedule

from .conftest import write_job


def test_profile_prints_the_chain_and_writes_it(wavelet, tiny, tmp_path):
    done = wavelet("profile", tiny, "--threads", 1, "--json", "p.json", "--report", "p.html")
    assert (done.returncode, done.stderr) == (0, "")
    assert "starts at" in done.stdout
    assert "samples" not in done.stderr
    document = json.loads((tmp_path / "p.json").read_text())
    found = Profile.from_json(document["profile"])
    assert str(found) in done.stdout
    assert set(found.timings) == {1, 2}
    assert found.samples == 8
    assert found.smaller.samples == 4
    assert "<title>" in (tmp_path / "p.html").read_text()


def test_plan_prints_a_schedule_and_writes_it(wavelet, tiny, tmp_path):
    done = wavelet("plan", tiny, "--budget", "1.5x", "--waves", 2, "--threads", 1, "--json", "p.json")
    assert (done.returncode, done.stderr) == (0, "")
    made = Plan.from_json(json.loads((tmp_path / "p.json").read_text())["plan"])
    assert made.waves == 2
    assert made.peak_step_bytes <= 1.5 * made.one_wave_step_bytes
    assert "step memory, never more than" in done.stdout


def test_advise_says_what_to_use(wavelet, tiny, tmp_path):
    done = wavelet("advise", tiny, "--seconds", 0.1, "--threads", 1, "--json", "a.json")
    assert (done.returncode, done.stderr) == (0, "")
    document = json.loads((tmp_path / "a.json").read_text())
    assert document["advice"] in done.stdout
    assert [system["system"] for system in document["systems"][:3]] == ["ordinary loop", "one wave", "two waves"]
    assert document["systems"][2]["schedule"].startswith("no work saved (whole batches, 1 wave)")
    assert done.stdout.startswith("Measuring tiny, 8 samples a batch.")
    assert (document["use"], document["pays_from"]) == ("plain", None)
    rates = document["learning_rates"]["largest"]
    assert rates["synchronous"][0] >= rates["predicted"][0] >= rates["neighbour"][0] >= rates["delayed"][0] > 0


def test_a_model_is_planned_in_shards(wavelet, tiny, tmp_path):
    done = wavelet("plan", tiny, "--ranks", 4, "--budget", "1GiB", "--json", "p.json")
    assert (done.returncode, done.stderr) == (0, "")
    assert "Shards on 4 ranks" in done.stdout
    plan = ShardingPlan.from_json(json.loads((tmp_path / "p.json").read_text())["plan"])
    assert all(shard.stays for shard in plan.shards)
    for options, said in (
        (("--budget", "2x"), "a ratio"),
        (("--budget", "1GiB", "--waves", 2), "does not support --waves"),
    ):
        done = wavelet("plan", tiny, "--ranks", 4, *options)
        assert done.returncode == 2
        assert said in done.stderr


@pytest.mark.parametrize(
    ("rates", "use", "words"),
    [
        ((100, 98, 130), 2, "Use two waves, with microbatches='auto': they train at 1.30"),
        ((100, 120, 150), 2, "and the default at 1.20"),
        ((100, 98, 80), "plain", "The default does not pay here: it trains at 0.98"),
        ((100, 99, 101), "plain", "The default does not pay here"),
        ((100, 110, 111), 1, "Use the default: it trains at 1.10"),
    ],
)
def test_the_advice(rates, use, words):
    rates = dict(zip(("plain", 1, 2), rates, strict=True))
    found, gain, sentence = judge(rates, {1: Schedule("serial", computed=0.5), 2: Schedule("tick-tock", 4, 2)})
    assert (found, gain) == (use, rates[use] / 100)
    assert words in sentence


def test_timings_of_one_schedule_give_no_advice_on_waves():
    rates, plain = {"plain": 100, 1: 120, 2: 150}, Schedule("serial", reason="the model is small")
    use, gain, sentence = judge(rates, {1: plain, 2: plain})
    assert (use, gain) == ("plain", 1.0)
    assert "the model is small" in sentence
    skipping = Schedule("serial", computed=0.5)
    assert judge(rates, {1: skipping, 2: skipping})[:2] == (1, 1.2)


@pytest.mark.parametrize("rule", ["synchronous", "predicted"])
def test_a_report_leaves_the_run_unchanged(wavelet, tmp_path, rule):
    job = write_job(
        tmp_path / "noisy.py", loss="mse_loss(torch.dropout(model(batch[0]), 0.5, model.training), batch[1])"
    )
    runs = []
    for name, more in (("a.json", ()), ("b.json", ("--report", "t.html", "--trace", "t.trace"))):
        done = wavelet("train", job, "--steps", 30, "--threads", 1, "--update", rule, "--json", name, *more)
        assert done.returncode == 0, done.stderr
        runs.append(json.loads((tmp_path / name).read_text()))
    assert runs[0]["losses"] == runs[1]["losses"]
    assert runs[0]["schedule"] == runs[1]["schedule"]
    assert json.loads((tmp_path / "t.trace").read_text())["traceEvents"]
    tiles = (tmp_path / "t.html").read_text().partition('<ul class="numbers">')[2].partition("</ul>")[0].split("<li>")
    assert significant(runs[1]["steady_samples_per_second"]) in tiles[1]
    assert significant(runs[1]["validation_loss"]) in tiles[3]
    assert runs[1]["schedule"].partition(":")[0] in tiles[4]


def test_train_under_a_budget_with_pictures(wavelet, tiny, tmp_path):
    files = ("--json", "t.json", "--report", "t.html", "--trace", "t.trace")
    done = wavelet("train", tiny, "--steps", 60, "--threads", 1, "--budget", "1.5x", *files)
    assert done.returncode == 0
    lines = [line for line in done.stderr.splitlines() if "is one block" not in line]  # its seconds may say so
    assert not lines or lines[0].startswith("wavelet: a budget bounds what PyTorch allocates; under glibc")
    document = json.loads((tmp_path / "t.json").read_text())
    assert document["budget"] == "1.5x"
    assert Plan.from_json(document["plan"]).waves == 2
    assert json.loads((tmp_path / "t.trace").read_text())["traceEvents"]
    page = (tmp_path / "t.html").read_text()
    assert "tiny" in page
    assert "1 wave)" in document["schedule"]  # since it has one thread
    assert "Wavelet, 1 wave," in page
    assert "tock-wave" not in page
    freely = wavelet("train", tiny, "--steps", 60, "--threads", 1, "--microbatches", 2, "--json", "free.json")
    assert freely.returncode == 0
    assert json.loads((tmp_path / "free.json").read_text())["losses"] == document["losses"]


def test_waves_auto(wavelet, tiny, tmp_path):
    done = wavelet("train", tiny, "--steps", 20, "--threads", 1, "--waves", "auto", "--json", "t.json")
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads((tmp_path / "t.json").read_text())["waves"] in (1, 2)


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["plan", "{tiny}"], "Missing option '--budget'"),
        (["plan", "{tiny}", "--budget", "much"], "budget='much' makes no sense"),
        (["plan", "{tiny}", "--budget", "1KiB"], "one wave alone needs"),
        (["plan", "{tiny}", "--budget", "1x", "--waves", "0"], "--waves 0 makes no sense"),
        (["profile", "{tiny}", "--waves", "4"], "--waves 4 makes no sense"),
        (["profile", "{tiny}", "--report", "missing/p.html"], "there is no folder missing"),
        (["train", "{tiny}", "--budget", "0.5x"], "less than one wave needs"),
        (["train", "{tiny}", "--model", "out.pt", "--steps", "20", "--budget", "1KiB"], "one wave alone needs"),
        (["train", "{tiny}", "--report", "same", "--trace", "same"], "need a file each"),
        (["train", "{tiny}", "--waves", "two"], "--waves two makes no sense"),
        (["train", "{tiny}", "--plain", "--budget", "1x"], "--plain trains the plain loop"),
    ],
)
def test_refusals(refused, tiny, arguments, sentence):
    assert sentence in refused(*(argument.format(tiny=tiny) for argument in arguments))
