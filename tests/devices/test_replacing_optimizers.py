"""Optimizers that replace tensors instead of writing them, under the asynchronous rules on separate streams."""

import collections
from types import SimpleNamespace

import pytest
import torch

import wavelet
from tests.support.models import assert_same, batches, loss, mlp, trained_weights
from tests.support.oracle import Serial


class Momentum(torch.optim.Optimizer):
    """The reference: it writes all of its tensors in place. Each subclass computes the same in another way."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})
        for parameter in self.param_groups[0]["params"]:  # before the engine starts, so on the caller's stream
            self.keep(parameter, torch.zeros_like(parameter))

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.move(parameter, self.param_groups[0]["lr"] * self.average(parameter))

    def keep(self, parameter, mean):
        self.state[parameter]["mean"] = mean

    def kept(self, parameter):
        return self.state[parameter]["mean"]

    def average(self, parameter):
        return self.kept(parameter).lerp_(parameter.grad, 0.5)

    def move(self, parameter, change):
        parameter.sub_(change)


class ReplacesState(Momentum):
    def average(self, parameter):
        self.keep(parameter, self.kept(parameter).lerp(parameter.grad, 0.5))
        return self.kept(parameter)


class ReplacesNestedState(ReplacesState):
    def keep(self, parameter, mean):
        self.state[parameter]["history"] = {"means": collections.deque([SimpleNamespace(mean=mean)])}

    def kept(self, parameter):
        return self.state[parameter]["history"]["means"][0].mean


class ReplacesStateInGroup(ReplacesState):
    def keep(self, parameter, mean):
        self.param_groups[0][self._key(parameter)] = mean

    def kept(self, parameter):
        return self.param_groups[0][self._key(parameter)]

    def _key(self, parameter):
        return f"mean {[id(member) for member in self.param_groups[0]['params']].index(id(parameter))}"


class ReplacesAttribute(ReplacesState):
    def keep(self, parameter, mean):
        vars(self).setdefault("means", {})[parameter] = mean

    def kept(self, parameter):
        return self.means[parameter]


class ReplacesData(Momentum):
    def move(self, parameter, change):
        parameter.data = parameter.data - change


class RemembersReplacedData(Momentum):
    """It finds the last weight again from the one before, which must therefore not be overwritten."""

    def move(self, parameter, change):
        state = self.state[parameter]
        current = state["before"] - state["change"] if "before" in state else parameter.data
        state["before"], state["change"] = current, change
        parameter.data = current - change


class UpdatesThroughState(Momentum):
    """Its first step moves each parameter into memory of its own, which is all that later steps write."""

    def move(self, parameter, change):
        state = self.state[parameter]
        if "weight" not in state:
            parameter.data = state["weight"] = parameter.data.clone()
        state["weight"].sub_(change)


OPTIMIZERS = [
    ReplacesState,
    ReplacesNestedState,
    ReplacesStateInGroup,
    ReplacesAttribute,
    ReplacesData,
    RemembersReplacedData,
    UpdatesThroughState,
]


@pytest.mark.ci_cases("*delayed*", "*predicted*")
@pytest.mark.parametrize("optimizer_class", OPTIMIZERS)
@pytest.mark.parametrize(("rule", "waves"), [("delayed", 2), ("delayed", 3), ("neighbour", 2), ("predicted", 3)])
def test_replaced_tensors_are_freed_in_order_and_train_alike(machine, rule, waves, optimizer_class):
    data = batches(6, size=6)
    expected = Serial(mlp(depth=0), Momentum, rule=rule, waves=waves)
    for batch in data:
        expected.step(batch)
    model, options = mlp(depth=0), {"update": rule, "waves": waves, "streams": "separate", "resync": None}
    with machine.on(machine.default):
        with wavelet.Wavelet(model, optimizer_class(model.parameters()), loss, **options) as engine:
            for batch in data:
                engine.step(batch)
    assert machine.faults == []
    assert_same(trained_weights(model), [parameter.detach() for parameter in expected.newest[0]])


def test_an_optimizer_that_changes_the_type_of_a_parameter_is_refused():
    class Widens(Momentum):
        def move(self, parameter, change):
            parameter.data = (parameter.data - change).double()

    model = mlp(depth=0)
    with pytest.raises(ValueError, match=r"another shape, dtype or device.*update='synchronous'"):
        with wavelet.Wavelet(model, Widens(model.parameters()), loss, update="delayed") as engine:
            engine.step(batches(1)[0])
