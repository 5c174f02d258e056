"""What the step and its hooks see of the gradients, and what they do to them, against unmodified Lightning."""

import pytest
import torch
from lightning.pytorch import Callback, utilities
from lightning.pytorch.plugins import MixedPrecision, Precision
from lightning.pytorch.utilities import grad_norm
from torch import nn

from tests.exchange.ranks import command
from tests.support.texts import path_of
from wavelet.batch import cost
from wavelet.integrations.lightning import WaveletStrategy

from . import test_user_state as on_texts
from .compare import PREDICTED, SPLIT
from .test_lightning import Logs, compare, fitted

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")


def by_attribute(module):
    return next(module.parameters()).grad.norm()


def by_function(module):
    return grad_norm(module, 2)["grad_2.0_norm_total"]


def by_package(module):
    return utilities.grad_norm(module, 2).get("grad_2.0_norm_total", 0.0)


def by_clipping(module):
    return nn.utils.clip_grad_norm_(module.parameters(), 0.01)


def reading(read, base=Logs):
    class Reads(base):
        def training_step(self, batch, batch_idx):
            self.log("norm", read(self) if batch_idx >= 2 else 0.0, on_epoch=True, batch_size=1)
            return super().training_step(batch, batch_idx)

    return Reads


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("read", [by_attribute, by_function, by_package, by_clipping])
def test_the_step_finds_the_last_gradients(tmp_path, read, accumulate):
    assert compare(tmp_path, reading(read), options={}, accumulate_grad_batches=accumulate, max_epochs=1)


@pytest.mark.usefixtures("large_models")
@pytest.mark.parametrize("options", [{}, {"audit": 1}], ids=["default", "audits"])
@pytest.mark.parametrize("read", [by_package, by_clipping])
def test_a_whole_batch_finds_them_and_still_skips(tmp_path, read, options):
    schedule = on_texts.compare(on_texts.through_lightning, tmp_path, options, kind=reading(read, on_texts.Module))
    assert path_of(schedule) == "whole skipping"


def test_microbatches_run_without_their_memory(tmp_path):
    module, found = Logs(), {}
    weight = module.net[0].weight

    def look(*_):
        if not module.trainer.strategy.engine.checking:
            found.setdefault(module.global_step, weight.grad)

    module.net.register_forward_hook(look)
    fitted(tmp_path, WaveletStrategy(**SPLIT), module, max_epochs=1, limit_val_batches=0)
    assert list(found.values()) == [None] * 6


def test_an_optimizer_may_keep_a_part_of_them_in_its_zero_grad(tmp_path):
    class Halving(torch.optim.SGD):
        def zero_grad(self):
            for parameter in self.param_groups[0]["params"]:
                if parameter.grad is not None:
                    parameter.grad /= 2

    class WithHalving(Logs):
        def configure_optimizers(self):
            return Halving(self.parameters(), lr=0.1)

    assert compare(tmp_path, WithHalving, max_epochs=1)[-1].microbatches > 1


class ChangesLoss(Callback):
    """The factor differs between batches and between ranks."""

    def on_before_backward(self, trainer, module, loss):
        loss *= 0.1 * (1 + trainer.fit_loop.batch_idx + 3 * trainer.global_rank)
        loss += 0.01 * (1 + trainer.global_rank) * module.net[0].weight.square().sum()

    def on_after_backward(self, trainer, module):
        module.log("complete norm", by_function(module))


class SquaresLoss(Logs):
    def on_before_backward(self, loss):
        loss.pow_(2)

    def on_before_optimizer_step(self, optimizer):
        step = getattr(self.trainer.strategy, "last_step", None)
        self.log("norm", by_function(self) if step is None else step.grad_norm)


class HalvesLoss(Precision):
    def pre_backward(self, tensor, module):
        return super().pre_backward(tensor / 2, module)


class OnlyScales(MixedPrecision):
    forward_context = Precision.forward_context


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("place", ["module", "callback", "plugin", "scaler"])
@pytest.mark.parametrize("options", [{}, SPLIT], ids=["whole", "split"])
def test_a_loss_that_is_changed_before_its_backward_changes_the_gradient(tmp_path, place, accumulate, options):
    arguments = {
        "module": {"kind": SquaresLoss},
        "callback": {"kind": Logs, "callbacks": lambda: [ChangesLoss()]},
        "plugin": {"kind": Logs, "plugins": HalvesLoss()},
        "scaler": {"kind": SquaresLoss, "plugins": OnlyScales("16-mixed", "cpu", torch.amp.GradScaler("cpu", 0.5))},
    }
    schedules = compare(tmp_path, **arguments[place], options=options, accumulate_grad_batches=accumulate, max_epochs=1)
    assert {schedule.microbatches > 1 for schedule in schedules} == {bool(options)}


@pytest.mark.parametrize(("kind", "plugin"), [(SquaresLoss, Precision), (Logs, HalvesLoss)])
def test_an_asynchronous_rule_refuses_such_a_change(tmp_path, kind, plugin):
    with pytest.raises(ValueError, match="changes the loss"):
        fitted(tmp_path, WaveletStrategy(**PREDICTED), kind(), plugins=plugin())


class ChangesOnly(ChangesLoss):
    on_after_backward = Callback.on_after_backward


def on_ranks(folder):
    cost.MIN_WORK = 0
    for accumulate in (1, 2):
        schedules = compare(
            folder, Logs, devices=2, callbacks=lambda: [ChangesLoss()], accumulate_grad_batches=accumulate
        )
        assert any(schedule.microbatches > 1 for schedule in schedules), schedules
    compare(folder, Logs, devices=2, callbacks=lambda: [ChangesOnly()], options={"exchange": "LocalSGD(period=1)"})
    for options in ({}, {"budget": "8GiB"}):
        compare(folder, Logs, devices=2, callbacks=lambda: [ChangesLoss()], options=options)
    assert compare(folder, reading(by_function), devices=2, options={})


@pytest.mark.distributed
def test_two_ranks_change_their_losses_and_read_their_gradients_as_under_ddp(tmp_path):
    command(tmp_path, function=on_ranks)
