"""A step for which Lightning runs no backward adds no gradient."""

import itertools

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.plugins import Precision
from lightning.pytorch.strategies import SingleDeviceStrategy

from wavelet.integrations.lightning import WaveletStrategy

from .compare import PREDICTED, weights_of
from .test_lightning import Logs, Normalizes, Skips, compare, fitted, weight_averaging

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")


@pytest.mark.parametrize("accumulate", [1, 4])
def test_the_last_epoch_of_weight_averaging_is_lightnings_own(tmp_path, accumulate):
    assert compare(tmp_path, Normalizes, callbacks=weight_averaging, accumulate_grad_batches=accumulate)


class SkipsBackwards(Callback):
    def on_train_batch_start(self, trainer, module, batch, index):
        trainer.fit_loop._skip_backward = index in (1, 2)


def test_training_goes_on_after_batches_without_a_backward(tmp_path):
    schedules = compare(tmp_path, Logs, callbacks=lambda: [SkipsBackwards()], accumulate_grad_batches=2)
    assert schedules[-1].microbatches > 1


def test_a_step_that_returns_none_adds_nothing_to_an_accumulated_gradient(tmp_path):
    assert compare(tmp_path, Skips, accumulate_grad_batches=2)


def test_an_asynchronous_rule_refuses_a_batch_without_a_backward(tmp_path):
    with pytest.raises(ValueError, match="without a backward"):
        fitted(tmp_path, WaveletStrategy(**PREDICTED), Logs(), callbacks=[SkipsBackwards()])


def every_other(backward):
    calls = itertools.count()
    return lambda *args: None if next(calls) % 2 else backward(*args)


def strategy(kind):
    return type("Skipping", (kind,), {"backward": every_other(kind.backward)})(), None


def plugin(kind):
    return kind(), type("Skipping", (Precision,), {"backward": every_other(Precision.backward)})()


def patch(kind):
    patched = kind()
    patched.backward = every_other(patched.backward)
    return patched, None


@pytest.mark.parametrize("place", [strategy, plugin, patch])
def test_a_backward_that_the_user_leaves_out_adds_no_gradient(tmp_path, place):
    def trained_weights(kind):
        module, (chosen, precision) = Logs(), place(kind)
        fitted(tmp_path, chosen, module, plugins=precision, accumulate_grad_batches=2, max_epochs=1)
        return weights_of(module)

    with pytest.warns(UserWarning, match="overrides backward"):
        found = trained_weights(WaveletStrategy)
    assert torch.equal(found, trained_weights(SingleDeviceStrategy))


def test_an_override_that_changes_nothing_keeps_an_option_that_needs_the_engine(tmp_path):
    class Watching(WaveletStrategy):
        def backward(self, *args, **kwargs):
            return super().backward(*args, **kwargs)

    module, plain, watching = Logs(), Logs(), Watching(budget="1GiB")
    with pytest.warns(UserWarning, match="can neither skip nor change it"):
        fitted(tmp_path, watching, module, max_epochs=1)
    fitted(tmp_path, SingleDeviceStrategy(), plain, max_epochs=1)
    assert watching.last_schedule is not None
    torch.testing.assert_close(weights_of(module), weights_of(plain))
