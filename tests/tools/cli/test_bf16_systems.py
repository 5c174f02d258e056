"""`bench` and `advise` add systems under bf16 autocast for a float32 job on a processor with units for it."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from tests.support.processors import WITH_BF16_VECTORS, WITHOUT_BF16, imitate
from wavelet.engine import autotune
from wavelet.jobs import load
from wavelet.tools.bench.bf16 import BF16_CAVEAT
from wavelet.tools.bench.paired.rounds import row_environment
from wavelet.tools.cli.advise_bf16 import judge_bf16

from .conftest import write_job

MARK = 100
MARKED = f"(lambda out: mse_loss(out, batch[1]) + {MARK} * (out.dtype == torch.bfloat16))(model(batch[0]))"
"""A loss that shows whether the model has computed in bfloat16, with the usual gradient."""
THROUGH_NUMPY = "(lambda out: mse_loss(out, batch[1]) + 0 * out.detach().numpy().size)(model(batch[0]))"
"""NumPy has no bfloat16."""
PAIRED = "--rows", "default,written-bf16,tuned-bf16,default-bf16", "--rounds", 1, "--steps", 2
DEMO = "--demo", "--rounds", 1, "--steps", 2
ADVISE = "--seconds", 0.1


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)
    monkeypatch.setattr(autotune, "ROUNDS", 1)
    monkeypatch.setattr("wavelet.tools.cli.tradeoff.measure_tradeoff", lambda *_: [])
    monkeypatch.setattr("wavelet.tools.cli.advise._try_larger_batches", lambda *_: (None, ""))


@pytest.fixture
def succeeds(here, tmp_path):
    """Runs a command on a tiny job; gives its JSON and what it printed."""

    def run(command, *options, loss=MARKED, autocast=None):
        path = Path(write_job(tmp_path / "tiny.py", loss=loss))
        path.write_text(path.read_text().replace("validation=data,", f"validation=data, autocast={autocast},"))
        code, printed = here(command, path, *options, "--json", "out.json")
        assert code == 0, printed
        return json.loads(Path("out.json").read_text()), printed.out

    return run


def test_paired_rounds_have_the_rows_in_bf16(succeeds):
    document, printed = succeeds("bench", *PAIRED)
    (job,) = document["paired"]
    rows = job["rows"]
    losses = {name: row["first_loss"] for name, row in rows.items()}
    assert [name for name in rows if losses[name] > MARK] == ["written-bf16", "tuned-bf16", "default-bf16"]
    for name in "written-bf16", "default-bf16":
        assert losses[name] - MARK == pytest.approx(losses["written"], rel=0.05)
    for name in "written", "tuned", "default":
        assert row_environment(f"{name}-bf16") == row_environment(name)
        assert (rows[f"{name}-bf16"]["schedule"] is None) == (name != "default")
    assert job["gains"]["over_tuned_bf16"]["ratio"] == pytest.approx(
        rows["default"]["ratio"] / rows["tuned-bf16"]["ratio"]
    )
    _, _, table_of_losses = printed.partition("Loss on the same batches")
    assert "Wavelet, bf16" in table_of_losses
    assert "tuned" not in table_of_losses
    assert BF16_CAVEAT in printed


@pytest.mark.parametrize(
    ("units", "options", "wanted"),
    [
        (WITHOUT_BF16, ["--rows", "all"], []),
        (WITHOUT_BF16, ["--demo"], []),
        (WITHOUT_BF16, ["--rows", "tuned-bf16"], ["tuned-bf16"]),
        (WITH_BF16_VECTORS, ["--demo"], ["written-bf16", "default-bf16"]),
        (WITH_BF16_VECTORS, ["minilm"], ["written-bf16", "tuned-bf16", "default-bf16"]),
        (WITH_BF16_VECTORS, ["--rows", "default"], []),
    ],
)
def test_which_rows_are_in_bf16(here, monkeypatch, units, options, wanted):
    imitate(monkeypatch, **units)
    chosen = []
    monkeypatch.setattr("wavelet.tools.cli.bench_paired.demo_job", lambda comparison: "char-gpt")
    monkeypatch.setattr("wavelet.tools.cli.bench_paired.bench_paired", lambda tasks, rows, _: chosen.extend(rows))
    job = ["char-gpt"] if "--rows" in options else []
    assert here("bench", *job, *options)[0] == 0
    assert [row for row in chosen if "bf16" in row] == wanted


def test_paired_rounds_add_nothing_to_a_job_with_its_own_autocast(succeeds):
    document, printed = succeeds("bench", "--rows", "tuned-bf16", "--rounds", 1, autocast="torch.bfloat16")
    assert list(document["paired"][0]["rows"]) == ["written"]
    assert "bf16" not in printed


@pytest.mark.parametrize("arguments", [("bench", *DEMO), ("advise", *ADVISE)], ids=["bench", "advise"])
@pytest.mark.parametrize(
    ("units", "autocast"), [(WITHOUT_BF16, None), (WITH_BF16_VECTORS, "torch.bfloat16")], ids=["no-units", "own"]
)
def test_nothing_is_added_without_units_or_to_a_job_with_autocast(succeeds, monkeypatch, arguments, units, autocast):
    imitate(monkeypatch, **units)
    assert "bf16" not in succeeds(*arguments, autocast=autocast)[1]


@pytest.mark.parametrize(
    "arguments",
    [("bench", "--rows", "written-bf16,default-bf16", "--rounds", 1), ("advise", *ADVISE)],
    ids=["paired", "advise"],
)
def test_a_job_that_fails_under_autocast_keeps_its_float32_results(succeeds, arguments):
    _, printed = succeeds(*arguments, loss=THROUGH_NUMPY)
    assert "TypeError: Got unsupported ScalarType BFloat16" in printed


def mean_of_first_losses(dtype):
    job, losses = load("tiny.py"), []
    for batch in 3 * job.loader:
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            loss = job.loss(job.model, batch)
        loss.backward()
        job.optimizer.step()
        job.optimizer.zero_grad()
        losses.append(loss.item())
    return sum(losses) / len(losses)


def test_advise_reports_the_losses_and_keeps_its_advice_on_float32_apart(succeeds, monkeypatch):
    compare, rates = autotune.compare, {"plain": 1.0, 1: 1.0, 2: 1.0, "plain-bf16": 2.0, "default-bf16": 1.9}
    rates["plain loop, medium"] = 1.5
    monkeypatch.setattr(autotune, "compare", lambda *given: {system: rates[system] for system in compare(*given)})
    document, printed = succeeds("advise", *ADVISE)
    exact, rounded = mean_of_first_losses(None), mean_of_first_losses(torch.bfloat16)
    assert exact < MARK < rounded
    assert {system["system"]: system["loss"] for system in document["systems"]} == pytest.approx(
        dict.fromkeys(("ordinary loop", "plain loop, medium", "one wave", "two waves"), exact)
        | dict.fromkeys(("plain loop, bf16", "default, bf16"), rounded),
        rel=1e-4,
    )
    assert (document["use"], document["gain"]) == ("plain", 1.0)
    assert '("medium") alone gives 1.50 ×, and does not round here. Wavelet is no faster' in document["advice"]
    assert torch.get_float32_matmul_precision() == "highest"
    assert document["bf16_advice"] in printed
    assert "bf16 changes the arithmetic" in document["bf16_advice"]
    assert f"{rounded:.4g} in bf16 and {exact:.4g} in float32" in document["bf16_advice"]


@pytest.mark.parametrize(
    ("gains", "is_optimized", "loss", "wanted"),
    [
        ((2.0, 3.0), True, 1.01, "use the default with autocast=torch.bfloat16"),
        ((2.0, 3.0), False, 1.01, "use the plain loop under torch.autocast"),
        ((2.0, 1.8), True, 1.01, "use the plain loop under torch.autocast"),
        ((1.2, 1.5), True, 1.01, "so keep float32"),
        ((2.0, 3.0), True, float("nan"), "the plain loop's loss is not finite"),
    ],
)
def test_the_advice_on_bf16(gains, is_optimized, loss, wanted):
    losses, schedule = {"plain": 1.0, "plain-bf16": loss}, SimpleNamespace(is_optimized=is_optimized)
    assert wanted in judge_bf16(gains, losses, schedule, best_float32=1.5, worth_it=1.03)
