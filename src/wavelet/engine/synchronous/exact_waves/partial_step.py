"""The optimizer step for the weights of one bucket, which is prepared now and made later."""

from __future__ import annotations

import copy
import inspect
from collections import defaultdict
from collections.abc import Collection, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.compiler import as_if_not_compiling
from wavelet._utils._torch.interception import outside_transforms
from wavelet.engine.optimizers import members


class PartialStep:
    """Steps private optimizers, which share only the memory of the weights and of the state with the user's.

    So the step keeps the learning rate and the gradients of its batch, whatever a scheduler or ``zero_grad`` does
    meanwhile. A state that the user replaces or clears stays so, as if the step had come first.

    Attributes:
        written: The user's weights and state tensors that the step will write to.
    """

    def __init__(self) -> None:
        self.written: list[Tensor] = []
        self._optimizers: list[Optimizer] = []
        self._num_threads = torch.get_num_threads()

    def add(self, optimizer: Optimizer, settings: dict[str, object], weights: Sequence[nn.Parameter]) -> None:
        """Include some weights of one parameter group, with their current gradients.

        ``settings`` holds that group's hyperparameters, such as ``lr``.
        """
        states: dict[Tensor, dict[str, Tensor]] = defaultdict(dict)
        aliases = [weight.data for weight in weights]
        for weight, alias in zip(weights, aliases, strict=True):
            alias.grad = weight.grad
            state = optimizer.state.get(weight, {})
            states[alias] = {name: tensor.data for name, tensor in state.items()}
            self.written += weight, *state.values()
        private = object.__new__(type(optimizer))
        vars(private).update(vars(optimizer), state=states, param_groups=[{**settings, "params": aliases}])
        self._optimizers.append(private)

    def run(self) -> None:
        """Make the step, with the same bits whichever thread and mode the first use of a weight comes from."""
        num_threads = torch.get_num_threads()
        if num_threads != self._num_threads:
            torch.set_num_threads(self._num_threads)
        try:
            with (
                outside_transforms(),
                as_if_not_compiling(),  # optimizers have other formulas for the compiler
                torch.inference_mode(False),
                torch.no_grad(),
                torch.autocast("cpu", enabled=False),
            ):
                for optimizer in self._optimizers:
                    inspect.unwrap(type(optimizer).step)(optimizer)  # a hook that was added since must not see it
        finally:
            if num_threads != self._num_threads:
                torch.set_num_threads(num_threads)


def partial_steps(optimizer: Optimizer, buckets: Sequence[Collection[nn.Parameter]]) -> list[PartialStep]:
    """Divide the step that the optimizer would make now into one step for each bucket of weights."""
    steps = [PartialStep() for _ in buckets]
    step_of = {id(weight): step for weights, step in zip(buckets, steps, strict=True) for weight in weights}
    for member in members(optimizer):
        for group in member.param_groups:
            settings = copy.deepcopy({name: group[name] for name in member.defaults if name in group})
            by_step = defaultdict(list)
            for weight in group["params"]:
                if id(weight) in step_of:
                    by_step[step_of[id(weight)]].append(weight)
            for step, weights in by_step.items():
                step.add(member, settings, weights)
    return steps
