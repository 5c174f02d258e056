"""Which losses and options get the fast path under Accelerate and an asynchronous rule."""

import pytest
import torch
from accelerate import Accelerator
from torch.nn import functional as F

from tests.engine.asynchronous.test_fast_path import (
    assert_same_updates,
    classify_images,
    convolutional,
    images,
    serial,
    sgd,
)
from tests.support.models import trained_weights
from tests.support.texts import Text, classify
from wavelet.integrations.accelerate import Waves

from .test_asynchronous_fast_path import batches_of, through_accelerate, through_trainer

pytestmark = pytest.mark.usefixtures("large_models")


@pytest.mark.parametrize("uses", ["the model", "a layer", "a weight"])
def test_a_loss_may_use_the_loops_model_without_gradients(uses, tmp_path):
    """That has the wave's weights, also on the fast path."""

    def train(**options):
        own = convolutional()
        part = {"the model": own, "a layer": own[0], "a weight": own[0].weight}[uses]

        def loss(model, batch):
            with torch.no_grad():
                target = part.norm() if uses == "a weight" else part(batch["pixels"]).std()
            return F.mse_loss(model(batch["pixels"]).std(), target)

        _, schedule = through_accelerate(own, loss, map(images, range(4)), tmp_path, update="predicted", **options)
        return trained_weights(own), schedule

    (found, schedule), (wanted, _) = train(), train(microbatches=1)
    torch.testing.assert_close(found, wanted)
    assert schedule.overlap == "exchange"


@pytest.mark.parametrize("options", [{"skip": False}, {"trim": False}, {"divide": True}], ids=str)
def test_the_image_kernels_do_not_depend_on_skipping(options, tmp_path):
    model, batches = convolutional(), list(map(images, range(4)))
    _, schedule = through_accelerate(model, classify_images, batches, tmp_path, update="neighbour", **options)
    assert "fast convolutions" in schedule.rewritten
    wanted = serial(convolutional(), classify_images, [batches], "neighbour", accumulate=2)
    assert_same_updates(convolutional(), trained_weights(model), wanted)


@pytest.mark.parametrize("options", [{"waves": 1}, {"microbatches": 1}, {"divide": False}], ids=str)
def test_the_options_for_the_plain_loops_bits_keep_their_meaning(options, tmp_path):
    _, schedule = through_accelerate(Text(depth=1), classify, batches_of(0), tmp_path, update="delayed", **options)
    assert (schedule.computed, schedule.rewritten) == (1, ())


@pytest.mark.filterwarnings("error:.*lr_scheduler.step")
@pytest.mark.parametrize("update", ["synchronous", "delayed"])
def test_a_scheduler_of_the_prepared_optimizer_does_not_warn(update):
    accelerator, model = Accelerator(cpu=True), Text(depth=1)
    model, optimizer = accelerator.prepare(model, sgd(model.parameters()))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    with Waves(accelerator, model, optimizer, loss=classify, update=update) as waves:
        waves.backward(batches_of(0)[0])
        optimizer.step()
        scheduler.step()
    assert scheduler.get_last_lr() == [0.05]


@pytest.mark.filterwarnings("error:.*lr_scheduler.step")
def test_the_trainers_scheduler_does_not_warn(tmp_path):
    _, schedule = through_trainer(Text(depth=1), classify, batches_of(0)[:2], tmp_path, update="delayed")
    assert schedule.name == "asynchronous"
