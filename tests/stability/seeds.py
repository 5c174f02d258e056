"""Whether small networks keep the image kernels for 100 seeds: ``python -m tests.stability.seeds``.

In each network, a later BatchNorm cancels the scale of an earlier one, whose gradient is therefore mostly rounding.
"""

import sys
from unittest import mock

import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.networks import WITH_KERNELS
from wavelet.batch import cost

NUM_SEEDS = 100
SMALL_WORK = 1e5
"""With this `cost.MIN_WORK`, the first convolution begins the kernels. Separable ones are too light for that."""


class Concatenated(nn.Sequential):
    def forward(self, maps):
        return torch.cat([maps, super().forward(maps)], 1)


def activated(channels):
    return nn.BatchNorm2d(channels), nn.ReLU()


def dense():
    block = Concatenated(*activated(48), nn.Conv2d(48, 32, 3, padding=1, bias=False))
    return *activated(48), block, *activated(80), nn.Conv2d(80, 48, 1, bias=False)


def depthwise():
    return nn.Conv2d(48, 48, 3, padding=1, groups=48, bias=False)


def separable():
    return *activated(48), depthwise(), *activated(48), nn.Conv2d(48, 48, 1, bias=False)


def separable_without_activations():
    """The shifts of these normalizations are cancelled too."""
    return nn.BatchNorm2d(48), depthwise(), nn.BatchNorm2d(48), nn.Conv2d(48, 48, 1)


BODIES = dense, separable, separable_without_activations


def schedules(body, seed):
    """Yield those of the two batches that are audited."""
    torch.manual_seed(seed)
    head = *activated(48), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(48, 5)
    model = nn.Sequential(nn.Conv2d(3, 48, 3, padding=1, bias=False), *body(), *head)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    with (
        mock.patch.object(cost, "MIN_WORK", SMALL_WORK),
        wavelet.Wavelet(model, optimizer, lambda model, batch: F.cross_entropy(model(batch[0]), batch[1])) as engine,
    ):
        for _ in range(2):
            engine.step((torch.randn(8, 3, 28, 28) + torch.randn(8, 3, 1, 1), torch.randint(5, (8,))))
            yield engine.schedule


def main():
    torch.set_num_threads(2)
    has_failed = False
    for body in BODIES:
        runs = [list(schedules(body, seed)) for seed in range(NUM_SEEDS)]
        lost = [seed for seed, run in enumerate(runs) if any(schedule.rewritten != WITH_KERNELS for schedule in run)]
        error = max((schedule.audit.error for run in runs for schedule in run if schedule.audit), default=0)
        print(f"{body.__name__}: {len(lost)} seeds lose a kernel {lost}; the largest error is {error:.1e}", flush=True)
        has_failed |= bool(lost)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
