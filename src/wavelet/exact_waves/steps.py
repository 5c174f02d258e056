"""Divides an optimizer's step into one for each bucket, which is prepared now and made when the bucket has arrived."""

import copy
import inspect
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version
from torch.optim import Optimizer

from wavelet._utils._torch.lookups import finish_updates
from wavelet._utils._torch.optimizers import has_observed_step
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.exact_waves.aliases import aliases_of
from wavelet.exact_waves.arrival import Arrival, ArrivingGradient, gradient_behind, undisturbed

_STATE_NAMES = {
    "SGD": (),
    "Adam": ("step", "exp_avg", "exp_avg_sq"),
    "AdamW": ("step", "exp_avg", "exp_avg_sq"),
    "Adamax": ("step", "exp_avg", "exp_inf"),
    "NAdam": ("step", "exp_avg", "exp_avg_sq", "mu_product"),
    "RAdam": ("step", "exp_avg", "exp_avg_sq"),
    "Adagrad": ("step", "sum"),
    "Adadelta": ("step", "square_avg", "acc_delta"),
    "Adafactor": ("step",),
    "RMSprop": ("step", "square_avg"),
    "Rprop": ("step", "prev", "step_size"),
    "ASGD": ("step", "eta", "mu", "ax"),
    "Muon": ("momentum_buffer",),
}
SEPARABLE = {getattr(torch.optim, name): names for name, names in _STATE_NAMES.items()}
"""The exact optimizer types that update each parameter by itself, and write their state in place once it exists. Each
has the names of the state that it always needs."""
_STATE_FOR_OPTION: dict[type[Optimizer], dict[str, str]] = {
    torch.optim.SGD: {"momentum": "momentum_buffer"},
    torch.optim.Adam: {"amsgrad": "max_exp_avg_sq"},
    torch.optim.AdamW: {"amsgrad": "max_exp_avg_sq"},
    torch.optim.RMSprop: {"momentum": "momentum_buffer", "centered": "grad_avg"},
}
"""The further state that an option needs, which a script may turn on at any step."""

SURROUNDINGS: list[Callable[[], AbstractContextManager[None]]] = []
"""Functions that are called at the script's step, for state of its thread that decides how a step is made. Each returns
a context that brings this state back when the deferred step runs."""


def obstacle_in(optimizer: Optimizer) -> str:
    """Return why an optimizer must make its whole step at once, or an empty string."""
    if type(optimizer) not in SEPARABLE:
        return f"{type(optimizer).__name__} is not known to update each parameter by itself, as torch's optimizers do"
    if has_observed_step(optimizer, only_inside=True):
        return "a hook or a wrapper expects one optimizer step for all weights"
    if optimizer.defaults.get("differentiable"):
        return "the optimizer is differentiable"
    return ""


def with_groups(optimizer: Optimizer, groups: list[dict[str, Any]], **attributes: Any) -> Optimizer:
    """Return a shallow copy of an optimizer that has other parameter groups."""
    private = object.__new__(type(optimizer))
    vars(private).update(vars(optimizer), param_groups=groups, **attributes)
    return private


def step_or_defer(optimizer: Optimizer, note_cause: Callable[[str], None]) -> None:
    """Defer the step of each weight whose gradient is still arriving, and step the others now.

    ``note_cause`` gets the reason for each weight that has to wait for its gradient here.
    """
    with undisturbed():
        weights = [weight for group in optimizer.param_groups for weight in group["params"] if weight.grad is not None]
        finish_updates(weights)  # as after a second step with the same gradient
        arriving = {id(weight): gradient for weight in weights if (gradient := gradient_behind(weight.grad))}
        written = _written_tensors(optimizer, arriving, note_cause)
        # This raises if a gradient is lost, so it comes before any part of the step.
        finish_updates([weight.grad for weight in weights if id(weight) not in written])
        still_arriving = [weight for weight in weights if id(weight) in written and gradient_behind(weight.grad)]
        written = {id(weight): written[id(weight)] for weight in still_arriving}
        steps: dict[Arrival, _PartialStep] = {}
        immediate_groups = []
        for group in optimizer.param_groups:
            settings = copy.deepcopy({name: group[name] for name in optimizer.defaults if name in group})
            immediate_groups.append({**group, "params": [each for each in group["params"] if id(each) not in written]})
            by_arrival = defaultdict(list)
            for weight in group["params"]:
                if id(weight) in written:
                    by_arrival[arriving[id(weight)].arrival].append(weight)
            for arrival, deferred in by_arrival.items():
                gradients = [arriving[id(weight)] for weight in deferred]
                if arrival not in steps:
                    steps[arrival] = _PartialStep(optimizer)
                steps[arrival].add(settings, deferred, gradients)
        for arrival, step in steps.items():
            arrival.defer(step.run)
        for key, tensors in written.items():
            # If the versions advanced during the next forward, it would seem to have written to the weights.
            increment_version(tensors)
            arriving[key].arrival.withhold(tensors)
        _step(with_groups(optimizer, immediate_groups))


def _written_tensors(
    optimizer: Optimizer, arriving: dict[int, ArrivingGradient], note_cause: Callable[[str], None]
) -> dict[int, list[Tensor]]:
    """For each weight whose step can wait, by its id, return all tensors that would show the step."""
    written: dict[int, list[Tensor]] = {}
    for group in optimizer.param_groups:
        for weight in group["params"]:
            if id(weight) not in arriving:
                continue
            state = optimizer.state.get(weight, {})
            tensors = [weight, *_tensors_in(state).values()]
            if not all(isinstance(state.get(name), Tensor) for name in _needed_state(optimizer, group, weight)):
                note_cause("the optimizer has created its state in that step")
            elif not all(map(is_plain_memory, tensors)):
                note_cause("a weight or its optimizer state is not an ordinary dense tensor")
            elif any(tensor.is_shared() for tensor in tensors):
                note_cause("another process shares the memory of a weight or of its optimizer state")
            else:
                written[id(weight)] = tensors
    num_owners = Counter(id(value) for state in optimizer.state.values() for value in _tensors_in(state).values())
    for key, tensors in list(written.items()):
        if any(num_owners[id(tensor)] > 1 for tensor in tensors):  # the order of their updates matters
            note_cause("several weights share a tensor of the optimizer's state")
            del written[key]
    aliases = aliases_of([tensor for tensors in written.values() for tensor in tensors])
    for key, tensors in list(written.items()) if aliases else ():
        others = [aliases.get(id(tensor), []) for tensor in tensors]
        if any(found is None for found in others):
            note_cause("an array, a graph or a parameter shares the memory of a weight or of its optimizer state")
            del written[key]
        else:
            tensors.extend(alias for found in others for alias in found or ())
    return written


def _needed_state(optimizer: Optimizer, group: dict[str, Any], weight: Tensor) -> list[str]:
    """Return the names of the state that a weight's step uses, and would create if it were missing."""
    kind = type(optimizer)
    names = [*SEPARABLE[kind], *(name for option, name in _STATE_FOR_OPTION.get(kind, {}).items() if group[option])]
    if kind is torch.optim.Adafactor:
        names += ("row_var", "col_var") if weight.dim() > 1 else ("variance",)
    return names


def _tensors_in(state: object) -> dict[str, Tensor]:
    """A script may keep anything of its own in an optimizer's state."""
    entries = state.items() if isinstance(state, dict) else ()
    return {name: value for name, value in entries if isinstance(value, Tensor)}


class _PartialStep:
    """Steps a private optimizer, which shares only the memory of the weights and of the state with the user's.

    So the step keeps the learning rate and the gradients of its batch, whatever a scheduler or ``zero_grad`` does
    meanwhile. A state that the user replaces or clears stays so, as if the step had come first.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._states = optimizer.state
        # A gradient scaler has lent these to a fused optimizer, and will change its scale in place.
        lent = {name: vars(optimizer).get(name) for name in ("grad_scale", "found_inf")}
        self._unscales = lent["grad_scale"] is not None
        copies = {name: tensor.clone() for name, tensor in lent.items() if tensor is not None}
        self._private = with_groups(optimizer, [], state=defaultdict(dict), **copies)
        self._num_threads = torch.get_num_threads()
        self._surroundings = [capture() for capture in SURROUNDINGS]

    def add(self, settings: dict[str, Any], weights: Sequence[Tensor], gradients: Sequence[ArrivingGradient]) -> None:
        """Include some weights of one parameter group, whose hyperparameters are in ``settings``."""
        aliases = [nn.Parameter(weight.data, requires_grad=False) for weight in weights]
        for weight, alias, gradient in zip(weights, aliases, gradients, strict=True):
            alias.grad = gradient.values
            state = _tensors_in(self._states.get(weight))
            self._private.state[alias] = {name: tensor.data for name, tensor in state.items()}
            if self._unscales or settings.get("foreach"):  # such steps may write to the gradient
                gradient.norm = math.nan
        self._private.param_groups.append({**settings, "params": aliases})

    def run(self) -> None:
        """Make the step, with the same bits whichever thread the first use of a weight comes from."""
        with ExitStack() as stack:
            if (num_threads := torch.get_num_threads()) != self._num_threads:
                stack.callback(torch.set_num_threads, num_threads)
                torch.set_num_threads(self._num_threads)
            for context in self._surroundings:
                stack.enter_context(context)
            _step(self._private)


def _step(optimizer: Optimizer) -> None:
    inspect.unwrap(type(optimizer).step)(optimizer)  # without the hooks, which have seen the whole step
