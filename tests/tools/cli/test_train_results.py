"""The report and the advice after a run agree with its results."""

import json
import math

import pytest

from wavelet.tools.cli.train_results import advise_more_epochs
from wavelet.tools.report.losses import Losses, loss_figure
from wavelet.tools.report.style import LIGHT


def test_the_report_of_a_resumed_run_is_announced_and_has_its_losses(wavelet, tiny, tmp_path):
    train = ("train", tiny, "--threads", 1, "--save", "run", "--resume", "auto", "--validate", "epochs")
    assert wavelet(*train, "--steps", 2).returncode == 0
    done = wavelet(*train, "--steps", 6, "--json", "run.json", "--report", "run.html")
    said = ("samples/s, steady", "For the report", "Measuring the timeline", "of microbatches", "is written to")
    assert sorted(said, key=done.stdout.index) == list(said)

    page, result = (tmp_path / "run.html").read_text(), json.loads((tmp_path / "run.json").read_text())
    figures = json.loads(page.partition('id="figures"')[2].partition(">")[2].partition("</script>")[0])["figures"]
    training, validation = figures["losses"]["light"]["data"]
    assert (training["x"], training["y"]) == ([3, 4, 5, 6], pytest.approx(result["losses"]))
    assert (validation["x"], validation["y"][-1]) == ([4, 6], pytest.approx(result["validation_loss"]))
    assert "the options ask" not in page


def test_a_long_curve_has_means_and_a_gap_where_the_loss_is_not_finite():
    losses = {step: float(step) for step in range(1, 2000)} | {3: math.nan}
    curve = loss_figure(Losses(losses, {}), LIGHT)["data"][0]
    assert (curve["x"][:3], curve["y"][:3], curve["y"][-1]) == ([2, 4, 6], [1.5, None, 5.5], 1999)


@pytest.mark.parametrize(("accuracy", "is_advised"), [(None, True), (0.6, True), (1.0, False)])
def test_more_epochs_are_advised_only_if_there_is_more_to_learn(accuracy, is_advised, capsys):
    advise_more_epochs(5, 1, accuracy, needs_force=False)
    assert ("`--epochs 10`" in capsys.readouterr().out) == is_advised
