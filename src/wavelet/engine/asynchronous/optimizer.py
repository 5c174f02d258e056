"""Copies the user's optimizer so that it updates a replica's parameters, and publishes its state back."""

from __future__ import annotations

import copy
import itertools
import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import foreach
from wavelet._utils._torch.optimizers import drop_post_step_hooks, has_observed_step, step_hook_tables
from wavelet.devices import bytes_of, local
from wavelet.devices.batches import holds_values, parts_of, reachable_tensors
from wavelet.devices.gradients import Gradients, copy_all
from wavelet.engine.optimizers.hyper_parameters import (
    HyperParameters,
    changed_entries,
    read_hyper_parameters,
    same_value,
)
from wavelet.engine.optimizers.optimizer_state import spread_as
from wavelet.engine.optimizers.several import members
from wavelet.engine.synchronous.update import optimizer_step

Mapped = dict[Any, Any]
"""Maps an original, by its id or the address of its memory, to its copy."""

FUSED_ON_CPU = (torch.optim.Adam, torch.optim.AdamW)  # others gain less, or take no missing state
_THAT_ONLY_READ = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
_TORCHS_OWN = {"state", "param_groups", "defaults"}


class OptimizerCopy:
    """A copy of ``original`` for the parameters ``own`` in place of ``theirs``.

    Args:
        original: the user's optimizer.
        theirs: the user's parameters, in the order of ``model.parameters()``.
        own: the parameters that this copy updates, in the same order.
        predicts: its steps are thrown away, so hooks that follow a step, and may count it, do not run.
    """

    def __init__(
        self,
        original: Optimizer,
        theirs: Sequence[nn.Parameter],
        own: Sequence[nn.Parameter],
        *,
        predicts: bool = False,
    ) -> None:
        self._predicts = predicts
        self._is_fused = False
        self.own = list(own)
        self._theirs = list(theirs)
        self.grad_norm: Tensor | None = None  # of the last update, before clipping
        self.adopt(original)

    def adopt(self, original: Optimizer) -> None:
        """Become a copy of ``original`` as it is now: groups, states, attributes."""
        mapped: Mapped = {id(old): new for old, new in zip(self._theirs, self.own, strict=True)}
        self._take(_copy_optimizer(original, mapped))
        self.applied = read_hyper_parameters(self.optimizer)
        # By parameter, the optimizer's own tensor that it has made that parameter's ``.data``.
        self._assigned: dict[int, Tensor] = {}

    def follow(self, other: OptimizerCopy) -> None:
        """Continue from the state of another copy."""
        if other is not self:
            mapped: Mapped = {id(its): mine for its, mine in zip(other.own, self.own, strict=True)}
            self._take(_copy_optimizer(other.optimizer, mapped))
            self.applied, self._assigned = other.applied, _copy(other._assigned, mapped)

    def _take(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        for each in _family(optimizer) if self._predicts else ():
            drop_post_step_hooks(each)

    def move_to(self, parameters: Sequence[nn.Parameter]) -> None:
        """Update what ``parameters`` hold from now on; optimizers may ask which of them require a gradient."""
        for own, parameter in zip(self.own, parameters, strict=True):
            own.data = parameter.data
            own.requires_grad_(parameter.requires_grad)

    def copy_state(self, other: OptimizerCopy) -> None:
        """Copy another copy's state for a step that is discarded, reusing this copy's tensors where they fit."""
        pairs = list(zip(members(self.optimizer), members(other.optimizer), strict=True))
        if not all(type(each).__module__.startswith("torch.optim") for each, _ in pairs):  # it may keep state anywhere
            self.follow(other)
            return
        written: list[Tensor] = []
        read: list[Tensor] = []
        for (copy_of, original), (mine, its) in itertools.product(pairs, zip(self.own, other.own, strict=True)):
            now, before = original.state.get(its, {}), copy_of.state.get(mine, {})
            state = {}
            for name, value in now.items():
                old = before.get(name)
                if isinstance(value, Tensor) and isinstance(old, Tensor) and _fits(old, value):
                    written.append(old)
                    read.append(value)
                    state[name] = old
                else:
                    state[name] = _clone(value)
            if state or before:
                copy_of.state[mine] = state
        copy_all(written, read)

    def use_fused_kernel(self, gradients: Gradients) -> None:
        """Use torch's fused CPU kernel from now on, if there is one. The last bits of its results may differ.

        That kernel goes through weights and state as they lie in memory.
        """
        fits = (
            all(each.is_cpu and each.is_floating_point() for each in self.own)
            and all(gradient is None or gradient.layout == torch.strided for gradient in gradients)
            and all(
                value.stride() == parameter.stride()
                for parameter, state in self.states()
                for value in state.values()
                if isinstance(value, Tensor) and value.dim()
            )
        )
        owners = [type(member) for member in members(self.optimizer) for _ in member.param_groups]
        for owner, group, users in zip(owners, self.optimizer.param_groups, self.applied, strict=True):
            if owner in FUSED_ON_CPU:
                may = not (group["foreach"] or group["differentiable"] or isinstance(group["lr"], Tensor))
                group["fused"] = True if fits and may else users["fused"]

    def fuse_steps(self) -> None:
        """Use the fused kernel during each step that allows it. The state that is saved does not say so."""
        self._is_fused = True

    def is_observed(self) -> bool:
        """Whether any code but torch's runs in a step."""
        return any(map(has_observed_step, members(self.optimizer)))

    def only_reads(self) -> bool:
        """Whether the optimizer is known to leave the gradients unchanged."""
        return all(map(_only_reads, members(self.optimizer)))

    def regroup(self, original: Optimizer) -> None:
        """Give each group the members that ``original``'s has; groups that were added come with their entries."""
        mapped = {id(old): new for old, new in zip(self._theirs, self.own, strict=True)}
        groups = self.optimizer.param_groups
        del groups[len(original.param_groups) :]
        for group, theirs in zip(groups, original.param_groups, strict=False):
            group["params"] = [mapped[id(parameter)] for parameter in theirs["params"]]
        for added in original.param_groups[len(groups) :]:
            self.optimizer.add_param_group(_copy(added, dict(mapped)))
        entries = read_hyper_parameters(self.optimizer)
        self.applied = (*self.applied[: len(groups)], *entries[len(self.applied) :])

    def apply(self, hyper_parameters: HyperParameters) -> None:
        """Take over the entries that the user changed; others may hold state of the optimizer."""
        if hyper_parameters is self.applied:
            return
        for group, old, new in zip(self.optimizer.param_groups, self.applied, hyper_parameters, strict=False):
            group.update({name: _clone(value) for name, value in changed_entries(old, new).items()})
        self.applied = hyper_parameters

    def step(
        self,
        gradients: Gradients,
        hyper_parameters: HyperParameters,
        clip_grad_norm: float | None,
        *,
        keeps: bool = False,
    ) -> None:
        """Clip ``gradients`` and update the parameters with them.

        Args:
            gradients: one a parameter; None leaves it alone.
            hyper_parameters: the user's.
            clip_grad_norm: their largest norm; infinite to know it alone, None for neither.
            keeps: clip copies of them.
        """
        self.apply(hyper_parameters)
        for parameter, gradient in zip(self.own, gradients, strict=True):
            parameter.grad = gradient
        try:
            if clip_grad_norm is not None:
                self.grad_norm = _clip(self._updated(), clip_grad_norm, copies=keeps)
            with nullcontext() if self.only_reads() else self._weights_in_place():
                with optimizer_step.fusing(self.optimizer) if self._is_fused else nullcontext():
                    self.optimizer.step()
        finally:
            for parameter in self.own:
                parameter.grad = None

    def replaceable(self) -> Iterator[Tensor]:
        """Yield the tensors that an update may read and then free: weights, settings, and state wherever it is kept."""
        roots: list[Any] = [self.own, self.optimizer.param_groups]
        if not self.only_reads():  # the optimizers that it knows also update their state in place
            roots += [self.optimizer, self._assigned]
        for tensor in reachable_tensors(roots):
            yield from parts_of(tensor)

    @contextmanager
    def _weights_in_place(self) -> Iterator[None]:
        """Let a step that assigns to a parameter's ``.data`` write the weight's memory, which waves and ranks use."""
        weights = [parameter.data for parameter in self.own]
        for index, assigned in self._assigned.items():  # the optimizer may update the parameter through its own tensor
            self.own[index].data = assigned.copy_(weights[index])
        try:
            yield
        finally:
            self._move_back(weights)

    def _move_back(self, weights: list[Tensor]) -> None:
        """Copy each parameter that has left the memory of its entry in ``weights`` there, and let it use that again.

        Raises:
            ValueError: it does not fit there.
        """
        moved = [index for index, weight in enumerate(weights) if self.own[index].data_ptr() != weight.data_ptr()]
        self._assigned = {}
        if not moved:
            return
        overwritten, state_addresses = {_address(weights[index]) for index in moved}, set()
        for tensor in reachable_tensors([self.optimizer]):
            if isinstance(tensor, nn.Parameter) or tensor.layout != torch.strided:
                continue
            if _address(tensor) in overwritten:  # the optimizer remembers the weight from before the step
                tensor.data = tensor.clone()
            state_addresses.add(_address(tensor))
        for index in moved:
            parameter, weight = self.own[index], weights[index]
            if not _fits(weight, parameter):
                raise ValueError(
                    "the optimizer has given a parameter another shape, dtype or device, which the waves' copies of "
                    "it cannot follow: use update='synchronous'."
                )
            if _address(parameter) in state_addresses:
                self._assigned[index] = parameter.data
            parameter.data = weight.copy_(parameter.data)

    def publish(self, original: Optimizer, wanted: HyperParameters) -> None:
        """Give the user's optimizer this one's state (the same objects), and the entries that it changed itself.

        Args:
            original: the user's optimizer.
            wanted: the user's entries; one that was changed and not applied yet stays as the user wrote it.
        """
        back: Mapped = {id(own): theirs for theirs, own in zip(self._theirs, self.own, strict=True)}
        pairs = list(zip(_family(original), _family(self.optimizer), strict=True))
        for shown, newest in pairs:
            state = {back.get(id(key), key): value for key, value in newest.state.items()}
            state = {key: spread_as(key, value) for key, value in state.items()}
            shown.state.clear()
            shown.state.update(state)
            back[id(newest)] = shown
            for name in _TORCHS_OWN & vars(newest).keys():  # a second name of one of these stays one
                back[id(vars(newest)[name])] = vars(shown)[name]
        for shown, newest in pairs:
            for name, value in vars(newest).items():
                if name not in _TORCHS_OWN and not name.endswith("_hooks") and not callable(value):
                    vars(shown)[name] = _copy(value, back, shares=True)
        groups = zip(original.param_groups, self.optimizer.param_groups, self.applied, wanted, strict=True)
        for shown_group, group, applied, users in groups:
            entries = {name: value for name, value in group.items() if name != "params"}
            for name, value in changed_entries(applied, entries).items():
                if name not in users or (name in applied and same_value(users[name], applied[name])):
                    shown_group[name] = _clone(value)

    def state_bytes(self) -> int:
        """Return the size of all tensors in the optimizer's state."""
        return sum(
            bytes_of(value) for _, state in self.states() for value in state.values() if isinstance(value, Tensor)
        )

    def states(self) -> Iterator[tuple[nn.Parameter, dict[str, Any]]]:
        """The parameters that have optimizer state, with it, in a fixed order."""
        states = self.optimizer.state
        for parameter in self.own:
            if state := states.get(parameter):
                yield parameter, state

    def _updated(self) -> list[nn.Parameter]:
        return [parameter for group in self.optimizer.param_groups for parameter in group["params"]]


def _only_reads(optimizer: Optimizer) -> bool:
    hooks = step_hook_tables(optimizer)
    known = type(optimizer) in _THAT_ONLY_READ and not any(hooks)
    return known and not any(group.get("nesterov") for group in optimizer.param_groups)


def _clip(parameters: Sequence[nn.Parameter], largest: float, *, copies: bool) -> Tensor:
    """As ``clip_grad_norm_``, in the same bits, over all ranks that have a part of these parameters.

    Args:
        parameters: with their gradients.
        largest: their norm; infinite to clip nothing.
        copies: leave the gradients as they are, and clip copies.
    """
    having = [parameter for parameter in parameters if parameter.grad is not None]
    norm: Tensor = nn.utils.get_total_norm([parameter.grad for parameter in having if parameter.grad is not None])
    if (ranks := getattr(next(iter(parameters), None), "ranks", None)) is not None:
        squares = norm.double().square()
        torch.distributed.all_reduce(squares, group=ranks)
        norm = squares.sqrt().to(norm.dtype)
    if largest == math.inf or not having:
        return norm
    if not copies:
        nn.utils.clip_grads_with_norm_(having, largest, norm)
        return norm
    factor = (largest / (norm + 1e-6)).clamp(max=1.0)
    gradients = [parameter.grad for parameter in having if parameter.grad is not None]
    for parameter, clipped in zip(having, foreach.mul(gradients, factor), strict=True):
        parameter.grad = clipped.to(parameter.dtype)  # with a wider factor one number becomes as wide
    return norm


def stand_in(parameter: nn.Parameter) -> nn.Parameter:
    """A parameter that shares ``parameter``'s storage and has its attributes, for an optimizer to hold."""
    new = nn.Parameter(parameter.data, requires_grad=parameter.requires_grad)
    vars(new).update(vars(parameter))
    return new


def _family(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer and those that it wraps, also in lists and dicts, in a fixed order."""
    found = [optimizer]

    def look(value: Any) -> None:
        if isinstance(value, Optimizer) and value not in found:
            found.append(value)
            look(list(vars(value).values()))
        elif isinstance(value, dict):
            look(list(value.values()))
        elif type(value) in (list, tuple):
            for item in value:
                look(item)

    look([value for name, value in vars(optimizer).items() if name not in ("state", "param_groups")])
    return found


def _copy_optimizer(original: Optimizer, mapped: Mapped) -> Optimizer:
    """Copy ``__dict__`` with parameters mapped; deepcopy would drop hooks and the attributes of subclasses."""
    if id(original) in mapped:
        return mapped[id(original)]  # type: ignore[no-any-return]
    new: Optimizer = object.__new__(type(original))
    mapped[id(original)] = new
    for name, value in vars(original).items():
        if name.endswith("_hooks"):
            vars(new)[name] = value  # shared: a hook that the user adds later runs here too
        elif isinstance(value, MethodType) and value.__self__ is original:
            # A scheduler replaces step by a wrapper that steps the original: leave it out.
            if not hasattr(value, "_wrapped_by_lr_sched"):
                vars(new)[name] = MethodType(value.__func__, new)
        elif not hasattr(value, "_wrapped_by_lr_sched"):
            vars(new)[name] = _copy(value, mapped)
    return new


def _copy(value: Any, mapped: Mapped, *, shares: bool = False) -> Any:
    """Copy a value with its parameters mapped. With ``shares``, tensors and stateful objects are not copied."""
    if id(value) in mapped:
        return mapped[id(value)]
    if isinstance(value, Tensor):
        new: Any = value if shares else _copy_tensor(local(value).detach(), mapped)
    elif isinstance(value, Optimizer):
        return _copy_optimizer(value, mapped)
    elif isinstance(value, Mapping):
        new = copy.copy(value)
        mapped[id(value)] = new
        new.clear()
        new.update((_key(key, mapped), _copy(item, mapped, shares=shares)) for key, item in value.items())
    elif isinstance(value, tuple) and hasattr(value, "_fields"):
        new = type(value)(*(_copy(item, mapped, shares=shares) for item in value))
    elif type(value) is tuple:
        new = tuple(_copy(item, mapped, shares=shares) for item in value)
    elif isinstance(value, (list, deque, set)):
        new = copy.copy(value)
        new.clear()
        items = (_copy(item, mapped, shares=shares) for item in value)
        new.update(items) if isinstance(value, set) else new.extend(items)
    elif not shares and holds_values(value):
        new = copy.deepcopy(value, mapped)
    else:
        return value
    mapped[id(value)] = new
    return new


def _copy_tensor(value: Tensor, mapped: Mapped) -> Tensor:
    """Copy a tensor into new memory; views of one tensor remain views of one copy."""
    if value.layout != torch.strided or not value.numel():
        return value.clone()
    memory = value.untyped_storage()
    place = "memory", memory.data_ptr()
    if place not in mapped:
        mapped[place] = memory.clone()
    new = torch.empty(0, dtype=value.dtype, device=value.device)
    return new.set_(mapped[place], value.storage_offset(), value.size(), value.stride())


def _key(key: Any, mapped: Mapped) -> Any:
    return mapped.get(id(key), key) if isinstance(key, Tensor) else key


def _address(tensor: Tensor) -> int:
    """Return a number that a tensor and all its views have in common."""
    return tensor.untyped_storage().data_ptr()


def _fits(old: Tensor, new: Tensor) -> bool:
    return (old.shape, old.dtype, old.device) == (new.shape, new.dtype, new.device)


def _clone(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, torch.Tensor) else value
