"""Models that Lightning Fabric has set up, against ``fabric.backward``."""

import lightning
import pytest
import torch
from lightning.fabric.plugins import MixedPrecision, Precision
from lightning.fabric.strategies import SingleDeviceStrategy
from transformers import default_data_collator

import wavelet
from tests.support.texts import assert_close, gradients

from .compare import PREDICTED, weights_of
from .test_transformers import classes, classifier

pytestmark = pytest.mark.usefixtures("large_models")


def loss(model, batch):
    return model(**batch).loss


def set_up(**arguments):
    fabric, model = lightning.Fabric(accelerator="cpu", **arguments), classifier()
    return fabric, *fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.3))


@pytest.mark.parametrize("options", [{}, {"microbatches": 2}, {"budget": "1GiB"}], ids=["default", "split", "budget"])
@pytest.mark.parametrize(("precision", "tolerance"), [("32-true", 1e-4), ("bf16-mixed", 3e-2)])
def test_the_engine_trains_as_fabric_does_and_skips_the_padding(precision, tolerance, options):
    batches = [default_data_collator(classes(24)[start : start + 12]) for start in (0, 12)]
    fabric, plain, optimizer = set_up(precision=precision)
    start = weights_of(plain)
    for batch in batches:
        fabric.backward(loss(plain, batch))
        optimizer.step()
        optimizer.zero_grad()

    _, model, optimizer = set_up(precision=precision)
    with wavelet.Wavelet(model, optimizer, loss, **options) as engine:
        for batch in batches:
            engine.step(batch)
    assert engine.schedule.saved > 0.2, engine.schedule
    assert (weights_of(model) - weights_of(plain)).norm() < tolerance * (weights_of(plain) - start).norm()


def test_between_the_engines_calls_fabric_guards_its_backward_again():
    _, model, _ = set_up(precision="bf16-mixed")
    batch = default_data_collator(classes(8))
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(batch)
        with pytest.raises(RuntimeError, match=r"fabric\.backward"):
            loss(model, batch).backward()


def test_the_loss_may_call_another_module_that_fabric_has_set_up():
    def judged(model, batch):
        return discriminator(model(**batch).logits).mean()

    fabric, model, _ = set_up(precision="bf16-mixed")
    discriminator, batch = fabric.setup(torch.nn.Linear(3, 1)), default_data_collator(classes(8))
    fabric.backward(judged(model, batch))
    wanted = gradients(model)
    with wavelet.Wavelet(model, None, judged) as engine:
        engine.backward(batch)
    assert_close(gradients(model), wanted, 3e-2)


def with_own(base, method):
    return type("Own", (base,), {method: lambda *_: None})()


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (lambda: {"plugins": MixedPrecision("16-mixed", "cpu")}, {}, "Fabric scales the loss"),
        (lambda: {"plugins": with_own(Precision, "pre_backward")}, {}, "with Own has a backward of its own"),
        (lambda: {"plugins": with_own(Precision, "backward")}, {}, "with Own has a backward of its own"),
        (lambda: {"plugins": with_own(Precision, "post_backward")}, {}, "with Own has a backward of its own"),
        (lambda: {"strategy": with_own(SingleDeviceStrategy, "backward")}, {}, "Own with Precision has a backward"),
        (lambda: {"precision": "bf16-mixed"}, PREDICTED, "cannot use Fabric's mixed precision"),
    ],
    ids=["scaler", "before", "backward", "after", "strategy", "asynchronous"],
)
def test_what_only_fabrics_backward_can_do_is_refused(arguments, options, message):
    _, model, optimizer = set_up(**arguments())
    with pytest.raises(ValueError, match=message):
        wavelet.Wavelet(model, optimizer, loss, **options)
