"""Programs whose states, as the releases from 0.2.0 to 0.8.0 saved them, hold every kind of verdict.

The states are in ``releases/VERSION-decisions.pt``. Later releases have no verdicts, and record no such file.
"""

from contextlib import contextmanager

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, classify, logits, next_token, pooled
from wavelet.testing import as_large_model

SAVED_AT, MORE_BATCHES = 3, 7


def contrastive(model, batch):
    features = pooled(model, batch)
    return F.cross_entropy(features @ features.T, torch.arange(len(features)))


def with_padding(model, batch):
    return next_token(model, batch) + logits(model, batch).square().mean()


PROGRAMS = {
    "skipping": (next_token, {}),
    "coupled": (contrastive, {}),
    "reading padding": (with_padding, {}),
    "nothing to gain": (contrastive, {"microbatches": 1}),
    "budget": (classify, {"budget": "2MiB"}),
    "inside modules": (contrastive, {"budget": "3MiB"}),
    "sharded": (next_token, {"skip": False}),
}


@contextmanager
def engine_of(name):
    loss, options = PROGRAMS[name]
    model = Text(depth=8 if "budget" in options else 1)
    if name == "sharded":
        fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
    with (
        as_large_model(),
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.01), loss, **options) as engine,
    ):
        yield engine
