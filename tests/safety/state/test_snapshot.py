"""One snapshot finds what a forward has changed, undoes it, and shows a recomputation the modules as they were."""

from collections import deque

import pytest
import torch
from torch import nn

from wavelet.safety.state.snapshot import Snapshot


def stateful():
    module = nn.Linear(2, 2)
    module.steps, module.history, module.recent, module.flags = 0, [1], deque(), {"on"}
    module.scale = torch.ones(2)
    module.register_buffer("queue", torch.zeros(2))
    return nn.Sequential(module)


def summary(model):
    module = model[0]
    tensors = [tensor.tolist() for tensor in (module.scale, module.queue)]
    return (
        module.steps,
        list(module.history),
        list(module.recent),
        set(module.flags),
        tensors,
        module.bias.requires_grad,
    )


CHANGES = {
    "steps": lambda module: setattr(module, "steps", 1),
    "history": lambda module: module.history.append(2),
    "recent": lambda module: module.recent.append(2),
    "flags": lambda module: module.flags.clear(),
    "scale": lambda module: module.scale.mul_(2),
    "queue": lambda module: module.queue.data.add_(1),
    "bias": lambda module: module.bias.requires_grad_(False),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_named_and_undone(name):
    model = stateful()
    snapshot = Snapshot(model.named_modules())
    assert not list(snapshot.changes(by_value=True))
    CHANGES[name](model[0])
    assert [change[:2] for change in snapshot.changes(by_value=True)] == [(f"0.{name}", name == "queue")]
    snapshot.restore()
    assert summary(model) == summary(stateful())


def test_a_recomputation_finds_the_earlier_state_and_leaves_the_later():
    model = stateful()
    snapshot = Snapshot(model.named_modules())
    for change in CHANGES.values():
        change(model[0])
    later = summary(model)
    for _ in range(2):
        with snapshot.rewound(unfreezes=True):
            assert summary(model) == summary(stateful())
            for change in CHANGES.values():
                change(model[0])
        assert summary(model) == later
    with snapshot.rewound(unfreezes=False):
        assert not model[0].bias.requires_grad


def test_after_a_setup_only_what_has_counted_is_a_counter():
    model = stateful()
    model[0].is_ready = False
    snapshot = Snapshot(model.named_modules(), tensors=False)
    model[0].steps, model[0].is_ready = 1, True
    assert snapshot.changed_counters() == {(1, "steps"): 0, (1, "is_ready"): False}
    model[0].table = torch.ones(3)
    assert snapshot.changed_counters() == {(1, "steps"): 0}
