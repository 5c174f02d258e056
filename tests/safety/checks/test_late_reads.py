"""A loss that begins to read ``.grad``, or to write to a weight through NumPy, still gets the plain loop's gradient."""

from contextlib import nullcontext

import pytest

import wavelet
from tests.support.texts import Text, assert_close, classify, path_of, texts

pytestmark = pytest.mark.usefixtures("large_models")
WAYS = [({"skip": False}, "split trimmed"), ({"microbatches": 1, "skip": True}, "whole skipping")]


def paths_of(loss, options, *, accumulates):
    """Compare four batches with the plain loop, of which the last two run the late code."""
    model, plain = Text(depth=1), Text(depth=1)
    paths = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for step in range(4):
            model.is_late = plain.is_late = step >= 2
            engine.backward(texts())
            loss(plain, texts()).backward()
            assert_close(*([each.grad for each in side.parameters()] for side in (model, plain)))
            assert_close(list(model.parameters()), list(plain.parameters()))
            paths.append(path_of(engine.schedule))
            if not accumulates:
                model.zero_grad()
                plain.zero_grad()
    return paths


@pytest.mark.parametrize("accumulates", [False, True])
@pytest.mark.parametrize(("options", "path"), WAYS)
def test_a_loss_that_reads_a_gradient_sees_the_plain_loops(options, path, accumulates):
    def loss(model, batch):
        sees_gradient = model.is_late and model.words.weight.grad is not None
        return classify(model, batch) * (3 if sees_gradient else 1)

    is_harmless = path == "whole skipping" and not accumulates
    with nullcontext() if is_harmless else pytest.warns(wavelet.ScheduleWarning, match="reads the .grad"):
        paths = paths_of(loss, options, accumulates=accumulates)
    assert paths == [path] * 2 + [path if is_harmless else "whole"] * 2


@pytest.mark.parametrize(("options", "path"), WAYS)
def test_converting_a_module_to_its_own_dtype_is_no_read_of_a_gradient(options, path):
    """The router of Switch Transformers does so in each forward."""

    def loss(model, batch):
        model.layers[0].float()
        return classify(model, batch)

    assert paths_of(loss, options, accumulates=True) == [path] * 4


@pytest.mark.parametrize("factor", [1.0, 0.5])
@pytest.mark.parametrize(("options", "path"), WAYS)
def test_a_write_through_numpy_happens_once(options, path, factor):
    def loss(model, batch):
        if model.is_late:
            model.layers[0].out.weight.detach().numpy()[...] *= factor
        return classify(model, batch)

    with nullcontext() if factor == 1 else pytest.warns(wavelet.ScheduleWarning, match="through NumPy"):
        paths = paths_of(loss, options, accumulates=False)
    assert paths == [path] * 2 + [path if factor == 1 else "whole"] * 2
