"""Comparing a run with that of the unmodified tool."""

from functools import partial

import pytest
import torch
from accelerate.state import AcceleratorState, GradientState

PREDICTED = {"update": "predicted"}
SPLIT = {"microbatches": "auto"}
ARGUMENTS = {
    "use_cpu": True,
    "bf16": False,
    "report_to": [],
    "save_strategy": "no",
    "disable_tqdm": True,
    "logging_steps": 1,
    "num_train_epochs": 1,
    "optim": "sgd",
    "learning_rate": 0.3,
}


def reset_accelerate():
    """Accelerate keeps its settings for the whole process."""
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def weights_of(model):
    return torch.cat([each.detach().flatten() for each in model.parameters()])


def assert_close_weights(start, wanted, found):
    assert (found - wanted).norm() < 1e-3 * (wanted - start).norm()


def assert_same_logs(wanted, found):
    def untimed(entry):
        return {name: value for name, value in entry.items() if "time" not in name and "second" not in name}

    for one, other in zip(wanted, found, strict=True):
        assert untimed(other) == pytest.approx(untimed(one), rel=1e-4, abs=2e-6, nan_ok=True)


def assert_trains_alike(kind, make, options=None):
    """Train ``make(kind)`` with and without the mixin, and return the schedule at each update."""

    from transformers import TrainerCallback

    from wavelet.integrations.transformers import WaveletMixin

    schedules, weights, logs = [], [], []

    class Watches(TrainerCallback):
        def on_step_end(self, *_, **__):
            if isinstance(trainer, WaveletMixin):
                schedules.append(trainer.engine.schedule)

    for each in (kind, partial(type("InWaves", (WaveletMixin, kind), {}), wavelet_options=options)):
        torch.manual_seed(0)
        trainer = make(each)
        start = weights_of(trainer.model)
        trainer.add_callback(Watches())
        trainer.train()
        weights.append(weights_of(trainer.model))
        logs.append(trainer.state.log_history)
    print(*schedules, sep="\n")
    assert_close_weights(start, *weights)
    assert_same_logs(*logs)
    return schedules
