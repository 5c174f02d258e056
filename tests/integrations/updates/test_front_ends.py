"""Each front end's gradients, clipped and accumulated in its own way, go through the rule or the strategy."""

import re
import threading
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

import wavelet
from tests.exact_waves.front_ends import FRONT_ENDS, NUM_UPDATES
from tests.exchange import ranks
from tests.integrations.compare import reset_accelerate
from tests.support.oracle import Serial
from tests.support.processes import completed
from tests.support.texts import schedule_as_large
from wavelet.integrations.summary import SUMMARY
from wavelet.tape.entry.scopes import leave_alone, on_this_thread

from .scripts import assert_close

pytestmark = pytest.mark.distributed


class Recorder:
    """Notes the weights, the rate and the ranks' mean gradient of each step of the script."""

    def __init__(self):
        self.weights, self.rates, self.gradients, self.own_norms = [], [], [], []
        self.handles = register_optimizer_step_pre_hook(self._before), register_optimizer_step_post_hook(self._after)

    def _before(self, optimizer, *_):
        if threading.current_thread() is threading.main_thread():
            self.trained = [weight for group in optimizer.param_groups for weight in group["params"]]
            self.settings = {name: optimizer.param_groups[0][name] for name in ("betas", "eps", "weight_decay")}
            self.weights.append([weight.detach().clone() for weight in self.trained])
            self.rates.append(optimizer.param_groups[0]["lr"])

    def _after(self, *_):
        if threading.current_thread() is threading.main_thread():
            gradients = [
                None if weight.grad is None else weight.grad / dist.get_world_size() for weight in self.trained
            ]
            self.own_norms.append(gradients[0].norm().item())
            for gradient in (gradient for gradient in gradients if gradient is not None):
                dist.all_reduce(gradient)
            self.gradients.append(gradients)

    @on_this_thread(leave_alone)
    def assert_follows(self, rule):
        def linear_loss(weights, gradients):
            pairs = zip(weights, gradients, strict=True)
            return sum((weight * gradient).sum() for weight, gradient in pairs if gradient is not None)

        def set_rate(number, optimizer):
            optimizer.param_groups[0]["lr"] = self.rates[number]

        def adam(weights):
            return torch.optim.AdamW(weights, **self.settings)

        serial = Serial(
            nn.ParameterList(self.weights[0]), adam, rule=rule, waves=2, loss=linear_loss, before_step=set_rate
        )
        for weights, gradients in zip(self.weights, self.gradients, strict=True):
            serial.step(gradients)
            assert_close(weights, serial.live)
        assert_close(self.trained, serial.newest[0])


def run_front_end(folder, name, num_updates, *, resumes=False):
    reset_accelerate()
    return FRONT_ENDS[name](Path(folder), num_updates, resumes=resumes)[0]


def train_with_a_rule(folder, name):
    dist.init_process_group("gloo")
    schedule_as_large()
    with wavelet.patch(update="neighbour"):
        recorder = Recorder()
        model = run_front_end(folder, name, NUM_UPDATES // 2)
        for handle in recorder.handles:
            handle.remove()
        recorder.assert_follows("neighbour")
        SUMMARY.report()
        resumed = Recorder()
        with pytest.warns(wavelet.ExchangeWarning, match="starts afresh"):
            run_front_end(folder, name, NUM_UPDATES, resumes=True)
    assert_close(resumed.weights[0], recorder.trained)
    assert len(resumed.rates) == NUM_UPDATES // 2
    torch.save((list(model.parameters()), recorder.own_norms), f"{folder}/{dist.get_rank()}.pt")
    dist.barrier()


@pytest.mark.parametrize("name", FRONT_ENDS)
def test_the_rule_is_the_oracles_and_a_checkpoint_has_the_newest_weights(name, tmp_path):
    pytest.importorskip({"with_trl": "trl", "with_lightning": "lightning"}.get(name, "accelerate"))
    printed = ranks.command(tmp_path, name, function=train_with_a_rule)
    (first, first_norms), (second, second_norms) = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert_close(first, second)
    assert first_norms != second_norms, "DDP has averaged the gradients"
    assert int(re.search(r"the neighbour rule, in 10 steps\n  (\d+) overlapped", printed)[1]) >= 8, printed
    assert int(re.search(r"Linear layers: (\d+)%", printed)[1]) < 90, printed


def train_with_a_strategy(folder, name):
    dist.init_process_group("gloo")
    warnings.simplefilter("error", wavelet.ExchangeWarning)
    with wavelet.patch(exchange="LocalSGD(period=5)"):
        recorder = Recorder()
        run_front_end(folder, name, NUM_UPDATES // 2)
        torch.save([weights[0] for weights in (*recorder.weights, recorder.trained)], f"{folder}/{dist.get_rank()}.pt")
    dist.barrier()


@pytest.mark.parametrize("name", FRONT_ENDS)
@pytest.mark.ci_cases("with_trainer", "with_lightning")
def test_the_ranks_of_a_strategy_meet_after_each_period(name, tmp_path):
    pytest.importorskip({"with_trl": "trl", "with_lightning": "lightning"}.get(name, "accelerate"))
    ranks.command(tmp_path, name, function=train_with_a_strategy)
    by_step = zip(*(torch.load(tmp_path / f"{rank}.pt") for rank in range(2)), strict=True)
    assert [step for step, weights in enumerate(by_step) if torch.equal(*weights)] == [0, 5, 10]


SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters())
for _ in range(5):
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
"""


def test_the_command_names_the_update(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    printed = ranks.command("run", "--update", "delayed", "--exchange", "DiLoCo(period=2)", script)
    assert printed.count("Update: not DDP's, but the delayed rule with DiLoCo(period=2), in 5 steps") == 1, printed
    assert "Warning" not in printed


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        (["--update", "predicted"], "but not 'predicted'"),
        (["--update", "delayed", "--waves"], "choose one"),
        (["--exchange", "LocalSGD(2)", "--budget", "1GiB"], "choose one"),
    ],
)
def test_the_command_refuses_flags_that_do_not_fit(flags, cause, tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    refused = completed(ranks.command_line, "run", *flags, str(script))
    assert (refused.returncode, cause in refused.stderr) == (2, True), refused.stderr
