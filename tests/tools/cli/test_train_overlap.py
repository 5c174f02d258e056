"""`wavelet train --accumulate` trains as the plain loop does, and `--report` draws the valley."""

import json

import pytest
import torch

from wavelet.tools.cli.app import run

JOB = '''
import torch, wavelet
from tests.engine.synchronous.overlap.cases import classify, cnn, images

class Refilling:
    """It yields the same memory each time."""

    def __len__(self):
        return 14

    def __iter__(self):
        batch = images(0)
        for seed in range(len(self)):
            for name, values in images(seed).items():
                batch[name].copy_(values)
            yield batch

def job():
    model = cnn()
    return wavelet.Job(model, torch.optim.SGD(model.parameters(), 0.1), classify, Refilling(), samples_per_batch=6)
'''
pytestmark = pytest.mark.usefixtures("large_models")


def train(folder, name, *arguments):
    """Return the command's JSON and the trained weights."""
    (folder / "job.py").write_text(JOB)
    outputs = ["--json", f"{folder}/{name}.json", "--model", f"{folder}/{name}.pt", "--force"]
    assert run(["train", f"{folder}/job.py", "--accumulate", "4", *outputs, *arguments]) == 0
    return json.loads((folder / f"{name}.json").read_text()), torch.load(folder / f"{name}.pt")


def test_it_trains_as_the_plain_loop_does(tmp_path):
    wanted, plain_weights = train(tmp_path, "plain", "--plain")
    found, weights = train(tmp_path, "waves")
    assert "(whole batches, 1 wave)" in found["schedule"]
    assert found["losses"] == pytest.approx(wanted["losses"], rel=1e-4)
    torch.testing.assert_close(weights, plain_weights, rtol=1e-3, atol=1e-4)


def test_a_checkpoint_inside_an_update_has_the_gradient_of_its_earlier_batches(tmp_path):
    _, wanted = train(tmp_path, "whole")
    saving = ["--save", f"{tmp_path}/saved", "--every", "5", "--keep", "9"]
    train(tmp_path, "first", *saving)
    found, weights = train(tmp_path, "resumed", *saving, "--resume", "5")
    assert found["steps"] == 9
    torch.testing.assert_close(weights, wanted, rtol=1e-3, atol=1e-4)


def test_the_report_has_the_readings_of_one_wave_and_of_two(tmp_path):
    train(tmp_path, "reported", "--report", f"{tmp_path}/report.html")
    page = (tmp_path / "report.html").read_text()
    assert "tick-tock over 4 batches (whole batches, 2 waves).</p>" in page
    figures = json.loads(page.partition('id="figures"')[2].partition(">")[2].partition("</script>")[0])["figures"]
    traces = figures["usage"]["light"]["data"]
    assert [(trace["name"], trace["yaxis"]) for trace in traces] == [
        (name, axis) for name in ("one wave", "two waves") for axis in ("y", "y2")
    ]
    activations_mib = 2 * 3 * 6 * 8 * 8 * 8 * 4 / 2**20  # two tensors in each of the three blocks
    assert all(max(trace["y"]) > activations_mib for trace in traces[::2])


def test_separate_streams_need_a_gpu(tmp_path, capsys):
    (tmp_path / "job.py").write_text(JOB)
    assert run(["train", f"{tmp_path}/job.py", "--streams", "separate"]) == 2
    assert "--streams separate is for a GPU" in capsys.readouterr().err


@pytest.mark.parametrize("update", ["neighbour", "delayed"])
def test_a_trace_waits_until_the_copy_of_an_asynchronous_run_has_its_plan(tmp_path, update):
    train(tmp_path, "traced", "--update", update, "--waves", "2", "--trace", f"{tmp_path}/run.trace")
    events = json.loads((tmp_path / "run.trace").read_text())["traceEvents"]
    assert len({event["tid"] for event in events if event["ph"] == "X"}) >= 2, "both waves have run blocks"
