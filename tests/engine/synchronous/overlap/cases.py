"""A CNN with BatchNorm, two losses for it, and the accumulated plain loop that overlapping batches must equal."""

import copy

import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close, gradients

PLAIN_KERNELS = {"fast_dropout": False, "channels_last": False}
OVERLAPPING = PLAIN_KERNELS | {"microbatches": 1}
"""A convolutional network overlaps its batches only if they are asked to stay whole."""
CLASSES = 5


def cnn(dropout=0.0, depth=3):
    torch.manual_seed(0)
    blocks = [(nn.Conv2d(8 if at else 3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU()) for at in range(depth)]
    head = nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Dropout(dropout), nn.Linear(32, CLASSES)
    return nn.Sequential(*(layer for block in blocks for layer in block), *head)


def images(seed, size=6, pixels=8):
    generator = torch.Generator().manual_seed(seed)
    return {
        "images": torch.randn(size, 3, pixels, pixels, generator=generator),
        "classes": torch.randint(CLASSES, (size,), generator=generator),
    }


def update_of(number, count=4, make=images):
    return [make(count * number + index) for index in range(count)]


def classify(model, batch):
    return F.cross_entropy(model(batch["images"]), batch["classes"])


def contrast(model, batch):
    first, second = (F.normalize(model(view)) for view in (batch["images"], batch["images"].flip(3)))
    return F.cross_entropy(4 * first @ second.T, torch.arange(len(first)))


def assert_same_buffers(model, reference):
    for found, wanted in zip(model.buffers(), reference.buffers(), strict=True):
        torch.testing.assert_close(found, wanted)


def schedules_of_steps(engine):
    """Return a dict that gets the schedule of each batch, by its number."""
    core, found = engine.runtime._core, {}
    finished = core.finished

    def noting(*arguments):
        step = finished(*arguments)
        found[step.number] = engine.schedule
        return step

    core.finished = noting
    return found


def compare(model, make_loss, updates, **options):
    """Assert that each update has the plain loop's gradient, losses, buffers and random state.

    Each side gets a loss function of its own from ``make_loss``. Returns the schedules of each update.
    """
    reference, plain_loss, schedules = copy.deepcopy(model), make_loss(), []
    with wavelet.Wavelet(model, None, make_loss(), **OVERLAPPING | options) as engine:
        of_steps = schedules_of_steps(engine)
        for number, batches in enumerate(updates):
            torch.manual_seed(number)
            steps = engine.backward_many(batches, scale=1 / len(batches))
            random_state = torch.get_rng_state()
            torch.manual_seed(number)
            for batch, step in zip(batches, steps, strict=True):
                loss = plain_loss(reference, batch)
                (loss / len(batches)).backward()
                assert abs(step.loss - loss.item()) <= 1e-5 * abs(loss.item())
            assert torch.equal(random_state, torch.get_rng_state())
            assert_close(gradients(model), gradients(reference))
            assert_same_buffers(model, reference)
            schedules.append([of_steps[step.number] for step in steps])
        schedules[-1][-1] = engine.schedule  # which also says why nothing has overlapped
    return schedules


def overlaps(schedules):
    """Return for each batch of each update how many have overlapped with it."""
    return [[schedule.batches for schedule in update] for update in schedules]
