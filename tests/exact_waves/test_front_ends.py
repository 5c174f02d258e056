"""Unedited scripts get the waves through each front end, and the summary tells whether they ran."""

import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

import wavelet
from tests.exchange import ranks
from tests.integrations.compare import reset_accelerate
from tests.support.models import assert_same
from tests.support.processes import completed
from tests.support.texts import schedule_as_large
from wavelet.exact_waves import ddp_hook
from wavelet.exchange.sync import rows
from wavelet.integrations.launcher import ranks as launcher_ranks
from wavelet.integrations.summary import SUMMARY

from .front_ends import FRONT_ENDS, NUM_UPDATES

pytestmark = pytest.mark.distributed


def train(folder, name):
    """Train under plain DDP without a stop, and with the waves in two halves."""
    dist.init_process_group("gloo")
    schedule_as_large()
    ddp_hook.LEAST_BYTES = rows.MIN_BYTES = 4096

    def run(subfolder, num_updates, *, resumes=False):
        reset_accelerate()
        Path(folder, subfolder).mkdir(exist_ok=True)
        model, seen = FRONT_ENDS[name](Path(folder, subfolder), num_updates, resumes=resumes)
        return [weight.detach() for weight in model.parameters()], seen

    wanted = run("plain", NUM_UPDATES)
    with wavelet.patch(waves=True):
        _, first_seen = run("waves", NUM_UPDATES // 2)
        weights, seen = run("waves", NUM_UPDATES, resumes=True)
    torch.save([(weights, first_seen + seen), wanted], f"{folder}/{dist.get_rank()}.pt")
    SUMMARY.report()
    dist.barrier()


@pytest.mark.parametrize("name", FRONT_ENDS)
@pytest.mark.parametrize("size", [2, 3])
def test_twenty_updates_with_a_resume_are_those_of_ddp(name, size, tmp_path):
    pytest.importorskip({"with_trl": "trl", "with_lightning": "lightning"}.get(name, "accelerate"))
    printed = ranks.command(tmp_path, name, size=size, function=train)
    results = [torch.load(tmp_path / f"{rank}.pt") for rank in range(size)]
    for found, wanted in results:
        torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-5)
        assert_same(found[0], results[0][0][0])
    overlapped, num_steps = map(int, re.search(r"Waves: (\d+) of (\d+) steps overlapped", printed).groups())
    # Only Lightning calls the wrapper again after the last update of each half, to validate.
    assert num_steps == (NUM_UPDATES if name == "with_lightning" else NUM_UPDATES - 2), printed
    assert overlapped >= num_steps - 4, printed  # each half has a first update, and may have an evaluation
    assert int(re.search(r"Linear layers: (\d+)%", printed)[1]) < 90, printed


def optimize_manually():
    """Both backwards of a GAN run inside DDP's forward, and the second does not use the generator's weights."""
    import lightning

    from tests.integrations.launcher.lightning_script import make_trainer

    class Gan(lightning.LightningModule):
        def __init__(self, num_optimizers):
            super().__init__()
            torch.manual_seed(0)
            self.automatic_optimization, self.num_optimizers = False, num_optimizers
            self.generator, self.critic = (nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)) for _ in range(2))

        def training_step(self, batch):
            fake = self.generator(batch)
            losses = lambda: self.critic(fake).square().mean(), lambda: self.critic(fake.detach() - batch).sin().mean()
            for optimizer, loss in zip(self.optimizers(), losses[: self.num_optimizers], strict=False):
                self.manual_backward(loss())
                optimizer.step()
                self.zero_grad()

        def configure_optimizers(self):
            return [torch.optim.SGD(part.parameters(), 0.1, momentum=0.9) for part in (self.generator, self.critic)]

    def trained(num_optimizers):
        batches = list(torch.randn(8, 4, 8, generator=torch.Generator().manual_seed(dist.get_rank())))
        trainer = make_trainer(devices=2, strategy="ddp_find_unused_parameters_true")
        trainer.fit(gan := Gan(num_optimizers), iter(batches))
        return list(gan.parameters())

    dist.init_process_group("gloo")
    ddp_hook.LEAST_BYTES = 0
    for num_optimizers in (1, 2):
        with wavelet.patch(waves=True):
            found = trained(num_optimizers)
        SUMMARY.report()
        torch.testing.assert_close(found, trained(num_optimizers))
    dist.barrier()


def test_lightnings_manual_optimization():
    pytest.importorskip("lightning")
    printed = ranks.command(function=optimize_manually)
    assert "Waves: 6 of 7 steps overlapped" in printed, printed
    assert "of 15 steps overlapped" in printed, printed


SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters())
for _ in range(5):
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
dist.destroy_process_group()
"""


def command_with_wait(seconds, *arguments):
    timed = launcher_ranks.mean_seconds_waiting
    launcher_ranks.mean_seconds_waiting = lambda wrapper: float(seconds) * (timed(wrapper) > 0)
    ranks.command_line(*arguments)


def test_the_command_counts_the_steps_and_otherwise_suggests_the_waves_after_long_waits(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    printed = ranks.command(1e9, "run", "--waves", script, function=command_with_wait)
    assert len(re.findall(r"Waves: 3 of 4 steps overlapped \(75%\), and this rank waited for [\d.]+ s", printed)) == 1
    assert "Try" not in printed
    assert "Try wavelet run --waves" in ranks.command(1e9, "run", script, function=command_with_wait)
    assert "waves" not in ranks.command(0, "run", script, function=command_with_wait).lower().replace(str(script), "")


def test_the_waves_need_ddp_and_no_budget(tmp_path):
    (script := tmp_path / "train.py").write_text("import torch; torch.nn.Linear(1, 1)(torch.ones(1))")
    assert "Waves: off, since no Distributed" in completed(ranks.command_line, "run", "--waves", str(script)).stderr
    refused = completed(ranks.command_line, "run", "--waves", "--budget", "1GiB", str(script))
    assert (refused.returncode, "a budget has no room" in refused.stderr) == (2, True)
