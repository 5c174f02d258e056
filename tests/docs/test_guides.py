"""The code in the guides has the effects that they state."""

import contextlib
import logging
import re
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import wavelet
from tests.docs.test_docs import ROOT, code_of, run_script

NUM_BATCHES = 7  # two more than the warm-up of the page's mixup
both_versions = pytest.mark.parametrize("version", ["Wrong", "Right"])


@contextlib.contextmanager
def plain_loop(model, optimizer, loss):
    """Takes the place of the engine in a block."""

    def step(batch):
        result = loss(model, batch)
        outputs = result if isinstance(result, dict) else {"loss": result}
        outputs["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        return SimpleNamespace(loss=outputs["loss"].item(), outputs=outputs)

    yield SimpleNamespace(step=step)


def run_block(heading, version, *, engine=wavelet.Wavelet, dropout=0.0):
    """Run the wrong or the right block under a heading of loss.md, and return its variables."""
    section = (ROOT / "docs" / "loss.md").read_text(encoding="utf-8").partition(f"### {heading}\n")[2]
    code = re.search(rf"```python\n(# {version}:.*?)```", section, re.DOTALL)[1]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(dropout), nn.Linear(16, 3))
    variables = {
        "__name__": "__main__",
        "torch": torch,
        "F": nn.functional,
        "wavelet": SimpleNamespace(Wavelet=engine),
        "logger": logging.getLogger("training"),
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loader": [(torch.randn(16, 8), torch.randn(16, 3)) for _ in range(NUM_BATCHES)],
    }
    exec(compile(code, "loss.md", "exec"), variables)
    return SimpleNamespace(**variables)


@both_versions
def test_only_the_wrong_loss_logs_too_often(version, large_models, caplog):
    caplog.set_level("INFO", logger="training")
    run_block("Log outside the loss", version)
    num_lines = sum(record.name == "training" for record in caplog.records)
    assert num_lines > NUM_BATCHES if version == "Wrong" else num_lines == NUM_BATCHES


@both_versions
def test_only_the_wrong_mixup_changes_the_weights(version, large_models):
    plain = run_block("Mix samples before the step", "Wrong", engine=plain_loop)
    run = run_block("Mix samples before the step", version)
    assert run.engine.schedule.microbatches > 1, run.engine.schedule.reason
    assert torch.allclose(run.model[0].weight, plain.model[0].weight, atol=1e-5) == (version == "Right")


@both_versions
def test_only_the_wrong_replay_gets_other_masks(version, large_models):
    plain = run_block("Replay dropout inside the loss", version, engine=plain_loop, dropout=0.5)
    assert torch.equal(plain.first, plain.second)
    run = run_block("Replay dropout inside the loss", version, dropout=0.5)
    assert torch.allclose(run.first, run.second, atol=1e-5) == (version == "Right")


def test_the_image_script_prints_what_its_page_shows(tmp_path):
    page = ROOT / "docs" / "images.md"
    script = tmp_path / "images.py"
    script.write_text(code_of(page), encoding="utf-8")
    assert f"```text\n{run_script(tmp_path, script)}```" in page.read_text(encoding="utf-8")
