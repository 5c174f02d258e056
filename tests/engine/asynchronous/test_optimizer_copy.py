"""Each wave's copy of a torch optimizer has the original's groups, state and hooks."""

import copy
import itertools
import math

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

import wavelet
from tests.support.models import assert_same, batches, loss, trained_weights
from tests.support.oracle import Serial
from wavelet.optimizers.optimizer_copy import OptimizerCopy

from .optimizers import compare, each_rule, small

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


def groups(parameters):
    first, *others = parameters
    return [{"params": [first], "lr": 0.2, "weight_decay": 0.1}, {"params": others, "momentum": 0.5}]


TORCHS_OWN = {
    "groups": lambda p: torch.optim.SGD(groups(p), lr=0.05, momentum=0.9),
    "foreach": lambda p: torch.optim.Adam(p, lr=0.01, foreach=True),
    "fused": lambda p: torch.optim.AdamW(groups_of_adam(p), lr=0.01, fused=True),
    "amsgrad, maximize": lambda p: torch.optim.Adam(p, lr=0.001, amsgrad=True, maximize=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.01),
    "adafactor": lambda p: torch.optim.Adafactor(p, lr=0.01),
    "nadam": lambda p: torch.optim.NAdam(p, lr=0.01),
    "asgd": lambda p: torch.optim.ASGD(p, lr=0.01),
    "rprop": lambda p: torch.optim.Rprop(p, lr=0.01),
    "lr tensor": lambda p: torch.optim.SGD(p, lr=torch.tensor(0.1)),
}


def groups_of_adam(parameters):
    first, *others = parameters
    return [{"params": [first], "lr": 0.02}, {"params": others, "betas": (0.5, 0.9)}]


@pytest.mark.ci_cases("*predicted*", "*neighbour*")
@pytest.mark.parametrize("name", TORCHS_OWN)
@each_rule
def test_optimizers_of_torch(rule, name):
    compare(TORCHS_OWN[name], rule)


@pytest.mark.parametrize("name", ["adam", "momentum of one element"])
def test_resync_averages_states_that_have_a_shape(name):
    """Not Adam's step; but the moments of a parameter of one element, or of none."""

    def build():
        model = small()
        model[0].weight.data.mul_(0.5)
        return nn.Sequential(model, Scale())

    make = {
        "adam": lambda p: torch.optim.Adam(p, lr=0.01),
        "momentum of one element": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    }[name]
    compare(make, "neighbour", build=build, resync=2)


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1))

    def forward(self, x):
        return x * self.scale


def test_an_optimizer_that_was_used_before():
    """Its state and groups are where the waves start."""

    def make(parameters):
        parameters = list(parameters)
        optimizer = torch.optim.Adam(parameters, lr=0.01)
        for parameter in parameters:
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        optimizer.zero_grad()
        return optimizer

    data = batches(8, size=6)
    model = small()
    optimizer = make(model.parameters())
    serial = Serial(model, lambda p: used(optimizer, p), rule="predicted", waves=2)
    with wavelet.Wavelet(model, optimizer, loss) as engine:
        for batch in data:
            engine.step(batch)
    for batch in data:
        serial.step(batch)
    assert_same(trained_weights(model), [p.detach() for p in serial.newest[0]])


def used(optimizer, parameters):
    other = torch.optim.Adam(parameters, lr=0.5)
    other.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    return other


@each_rule
def test_step_hooks_run_once_a_step(rule):
    """A prediction has those before it, for what they change must be in it, and none that follow and may count it."""
    calls = []

    def make(parameters):
        optimizer = torch.optim.SGD(parameters, lr=0.05)
        optimizer.register_step_pre_hook(scale_gradients)
        optimizer.register_step_post_hook(lambda *_: calls.append(1))
        return optimizer

    compare(make, rule)
    oracles = 28 if rule == "predicted" else 14
    assert len(calls) == oracles + 14


def scale_gradients(optimizer, args, kwargs):
    for group in optimizer.param_groups:
        for p in group["params"]:
            p.grad.mul_(0.5)


def test_a_step_hook_added_later_runs_too():
    calls = []
    model = small()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with wavelet.Wavelet(model, optimizer, loss, update="synchronous") as engine:
        engine.step(batches(1)[0])
        engine.drain()
        optimizer.register_step_post_hook(lambda *_: calls.append(1))
        for batch in batches(3):
            engine.step(batch)
    assert len(calls) == 3


def test_clipping_counts_the_gradients_of_the_optimizers_parameters_alone():
    """As ``clip_grad_norm_(parameters of the optimizer)`` would: others have no part in the norm."""
    theirs = [nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))]
    own = [nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))]
    made = OptimizerCopy(torch.optim.SGD(theirs[:1], lr=1.0), theirs, own)
    made.step([torch.tensor([3.0]), torch.tensor([400.0])], made.applied, 1.0)
    assert own[0].item() == pytest.approx(-1.0, rel=1e-5)


@pytest.mark.parametrize("size", [1e-3, 1.0, 1e3, math.nan])
def test_clipping_copies_gives_the_bits_of_clipping_in_place(size):
    steps = []
    for keeps in (False, True):
        torch.manual_seed(0)
        shapes = (((7, 5), torch.float32), ((3,), torch.float64), ((), torch.bfloat16))
        parameters = [nn.Parameter(torch.zeros(shape, dtype=dtype)) for shape, dtype in shapes]
        gradients = [torch.randn_like(parameter) * size for parameter in parameters]
        made = OptimizerCopy(torch.optim.SGD(parameters, lr=1.0), parameters, parameters)
        made.step([*gradients], made.applied, 1.0, keeps=keeps)
        steps.append(torch.cat([parameter.detach().flatten().double() for parameter in parameters]))
    torch.testing.assert_close(*steps, rtol=0, atol=0, equal_nan=True)


MOMENTUM = {"momentum": (0, 0.9), "nesterov": (False, True)}
MOMENTS = {"amsgrad": (False, True), "fused": (None, True)}


@pytest.mark.parametrize(
    ("kind", "choices"), [(torch.optim.SGD, MOMENTUM), (torch.optim.Adam, MOMENTS), (torch.optim.AdamW, MOMENTS)]
)
def test_what_only_reads_gradients_leaves_them_as_they_are(kind, choices):
    """Where this is said, a prediction is made from the round's sum itself."""
    choices = {**choices, "weight_decay": (0, 0.1), "maximize": (False, True), "foreach": (False, True)}
    said = set()
    for values in itertools.product(*choices.values()):
        options = dict(zip(choices, values, strict=True))
        if (options.get("nesterov") and not options["momentum"]) or (options.get("fused") and options["foreach"]):
            continue  # torch refuses them
        parameters = [nn.Parameter(torch.randn(5)) for _ in range(2)]
        copied = OptimizerCopy(kind(parameters, lr=0.1, **options), parameters, parameters)
        gradients = [torch.randn(5) for _ in range(2)]
        before = [gradient.clone() for gradient in gradients]
        for largest_norm in (None, 0.5):
            copied.step(gradients, copied.applied, largest_norm, keeps=True)
        said.add(copied.only_reads())
        assert not copied.only_reads() or all(map(torch.equal, gradients, before, strict=True)), options
    assert True in said


@pytest.mark.parametrize("where", ["before", "after", "before all", "after all"])
def test_hooks_of_a_step_change_the_gradient_once(where):
    """A prediction that stepped with the round's own sum would let them change that, and then the real step's."""

    def change(optimizer, *_):
        for parameter in itertools.chain(*(group["params"] for group in optimizer.param_groups)):
            parameter.grad.mul_(0.5)

    moved = []
    for waves in (1, 2):
        model = nn.Linear(4, 1, bias=False)
        before = model.weight.detach().clone()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hooks = {
            "before": optimizer.register_step_pre_hook,
            "after": optimizer.register_step_post_hook,
            "before all": register_optimizer_step_pre_hook,
            "after all": register_optimizer_step_post_hook,
        }
        hook = hooks[where](change)
        try:
            with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).mean(), waves=waves) as engine:
                for _ in range(3):
                    engine.step(torch.ones(8, 4))
        finally:
            hook.remove()
        moved.append((before - model.weight.detach())[0, 0].item())
    assert moved[0] == pytest.approx(moved[1]) != 0


def test_predictions_of_weights_that_lie_in_another_order_than_their_moments():
    """As after ``model.to(memory_format=torch.channels_last)`` in mid-training: torch's kernel for all ignores that."""
    parameter = nn.Parameter(torch.randn(4, 3, 3, 3))
    optimizer = torch.optim.Adam([parameter], lr=0.1)
    gradients = [torch.randn(4, 3, 3, 3) for _ in range(2)]
    parameter.grad = gradients[0]
    optimizer.step()
    parameter.data = parameter.data.contiguous(memory_format=torch.channels_last)
    found = []
    for hurries in (False, True):
        own = nn.Parameter(parameter.detach().clone())
        made = OptimizerCopy(optimizer, [parameter], [own])
        if hurries:
            made.use_fused_kernel(gradients)
        made.step([gradients[1].clone(memory_format=torch.preserve_format)], made.applied, None)
        found.append(own.detach())
    torch.testing.assert_close(*found)


def test_a_step_that_was_replaced_is_refused():
    model = small()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    step = optimizer.step
    optimizer.step = lambda closure=None: step(closure)
    with pytest.raises(ValueError, match=r"use optimizer\.register_step_post_hook"):
        wavelet.Wavelet(model, optimizer, loss)
