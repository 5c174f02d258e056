"""Programs whose engines hold every kind of verdict. A release records their states, and how it continues from them.

PYTHONPATH=SOURCE_OF_THE_RELEASE python -m tests.compat.decisions tests/compat/releases/VERSION-decisions.pt
"""

import sys
import tempfile
import warnings
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, classify, logits, next_token, pooled, texts
from wavelet.testing import as_large_model

SAVED_AT, MORE_BATCHES = 3, 7
"""The second check is due among the batches after the save."""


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
def engine_of(name, **more):
    loss, options = PROGRAMS[name]
    model = Text(depth=8 if "budget" in options else 1)
    if name == "sharded":
        fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
    with (
        as_large_model(),
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.01), loss, **options, **more) as engine,
    ):
        yield engine


def as_recorded(schedule):
    """The line that the release printed for a schedule."""
    batches = "whole batches" if schedule.microbatches == 1 else f"{schedule.microbatches} microbatches"
    waves = "1 wave" if schedule.waves == 1 else f"{schedule.waves} waves"
    if schedule.computed < 1:
        batches += f", {schedule.computed:.0%} of the tokens computed"
    elif schedule.trimmed:
        batches += ", padding trimmed"
    return f"{batches}, {waves} ({schedule.name}): {schedule.reason}"


def train(engine, seeds):
    """Return each batch's schedule, and how many checks have run up to it."""
    history = []
    for seed in seeds:
        engine.step(texts(seed, size=32))
        history.append((as_recorded(engine.schedule), engine.runtime.num_checks))
    return history


def resume(name, state):
    with engine_of(name, audit=None) as engine:  # which the release did not have
        engine.load_state_dict(state)
        return train(engine, range(SAVED_AT, SAVED_AT + MORE_BATCHES))


def record(file):
    recorded = {}
    for name in PROGRAMS:
        with engine_of(name) as engine:
            train(engine, range(SAVED_AT))
            state = engine.state_dict()
        recorded[name] = state, resume(name, state)
    torch.save(recorded, file)


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.set_num_threads(2)
    with tempfile.TemporaryDirectory() as folder:
        dist.init_process_group("gloo", init_method=f"file://{folder}/meet", rank=0, world_size=1)
        record(sys.argv[1])
        dist.destroy_process_group()
