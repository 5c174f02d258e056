"""Copies the user's optimizer so that it updates a wave's parameters, and publishes its state back."""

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
from wavelet.optimizers import optimizer_step
from wavelet.optimizers.hyper_parameters import (
    HyperParameters,
    changed_entries,
    cloned_value,
    read_hyper_parameters,
    same_value,
)
from wavelet.optimizers.optimizer_state import spread_as
from wavelet.optimizers.optimizer_step import are_distinct, has_plain_settings
from wavelet.optimizers.several import members

Mapped = dict[Any, Any]
"""Maps an original, by its id or the address of its memory, to its copy."""

FUSED_ON_CPU = (torch.optim.Adam, torch.optim.AdamW)  # other fused kernels gain less, or reject missing state
_KEEP_GRADIENTS_INTACT = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
_BASE_ATTRIBUTES = {"state", "param_groups", "defaults"}


class OptimizerCopy:
    """A copy of the user's optimizer that updates another set of parameters.

    Args:
        theirs: The user's parameters, in the order of ``model.parameters()``.
        own: The parameters that this copy updates, in the same order.
        predicts: Whether this copy's steps are only predictions. Post-step hooks, which may count steps, are then off.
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
        self.is_fused = False
        """Whether each step that allows it uses the fused kernel, which the saved state does not record."""
        self.own = list(own)
        self._theirs = list(theirs)
        self.grad_norm: Tensor | None = None  # the last update's gradient norm, before clipping
        self.adopt(original)

    def adopt(self, original: Optimizer) -> None:
        """Copy the current parameter groups, state and attributes of ``original``."""
        mapped: Mapped = {id(old): new for old, new in zip(self._theirs, self.own, strict=True)}
        self._take(_copy_optimizer(original, mapped))
        self.applied = read_hyper_parameters(self.optimizer)
        # The optimizer's own tensors that it has assigned to a parameter's ``.data``, by parameter index.
        self._assigned: dict[int, Tensor] = {}

    def follow(self, other: OptimizerCopy) -> None:
        """Continue from the state of another copy."""
        if other is not self:
            mapped: Mapped = {id(its): mine for its, mine in zip(other.own, self.own, strict=True)}
            self._take(_copy_optimizer(other.optimizer, mapped))
            self.applied, self._assigned = other.applied, _copy(other._assigned, mapped)

    def _take(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        for member in _with_wrapped(optimizer) if self._predicts else ():
            drop_post_step_hooks(member)

    def move_to(self, parameters: Sequence[nn.Parameter]) -> None:
        """Point this copy at the storage of ``parameters``, and copy ``requires_grad``, which optimizers may read."""
        for own, parameter in zip(self.own, parameters, strict=True):
            own.data = parameter.data
            own.requires_grad_(parameter.requires_grad)

    def copy_state(self, other: OptimizerCopy) -> None:
        """Copy another copy's state for a step that is discarded, reusing this copy's tensors where they fit."""
        pairs = list(zip(members(self.optimizer), members(other.optimizer), strict=True))
        # A third-party optimizer may keep state anywhere.
        if not all(type(member).__module__.startswith("torch.optim") for member, _ in pairs):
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
                    state[name] = cloned_value(value)
            if state or before:
                copy_of.state[mine] = state
        copy_all(written, read)

    def use_fused_kernel(self, gradients: Gradients) -> None:
        """Use torch's fused CPU kernel from now on, if there is one. The last bits of its results may differ.

        The kernel walks through weights and state in memory order, so their strides must match.
        """
        fits = (
            all(weight.is_cpu and weight.is_floating_point() for weight in self.own)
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
                has_own_kernel = group["foreach"] or group["differentiable"]
                may_fuse = not has_own_kernel and has_plain_settings(group) and are_distinct(group["params"])
                group["fused"] = True if fits and may_fuse else users["fused"]

    def is_observed(self) -> bool:
        """Whether any code but torch's runs in a step."""
        return any(map(has_observed_step, members(self.optimizer)))

    def only_reads(self) -> bool:
        """Whether the optimizer is known to leave the gradients unchanged."""
        return all(map(_only_reads, members(self.optimizer)))

    def regroup(self, original: Optimizer) -> None:
        """Match each group's parameters to ``original``, and copy added groups with their hyperparameters."""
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
        """Apply only the hyperparameters that the user changed, since other group entries may hold optimizer state."""
        if hyper_parameters is self.applied:
            return
        for group, old, new in zip(self.optimizer.param_groups, self.applied, hyper_parameters, strict=False):
            group.update({name: cloned_value(value) for name, value in changed_entries(old, new).items()})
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
            gradients: One gradient per parameter. A parameter with None is not updated.
            clip_grad_norm: The maximum gradient norm. Infinity computes the norm without clipping, and None does
                neither.
            keeps: Whether to clip copies, so that ``gradients`` stay unchanged.
        """
        self.apply(hyper_parameters)
        for parameter, gradient in zip(self.own, gradients, strict=True):
            parameter.grad = gradient
        try:
            if clip_grad_norm is not None:
                self.grad_norm = _clip(self._updated(), clip_grad_norm, copies=keeps)
            with nullcontext() if self.only_reads() else self._weights_in_place():
                with optimizer_step.fusing(self.optimizer) if self.is_fused else optimizer_step.unfused(self.optimizer):
                    self.optimizer.step()
        finally:
            for parameter in self.own:
                parameter.grad = None

    def replaceable(self) -> Iterator[Tensor]:
        """Yield the tensors that an update may read and then free: weights, settings, and state wherever it is kept."""
        roots: list[Any] = [self.own, self.optimizer.param_groups]
        if not self.only_reads():  # the optimizers that `only_reads` accepts update their state in place
            roots += [self.optimizer, self._assigned]
        for tensor in reachable_tensors(roots):
            yield from parts_of(tensor)

    @contextmanager
    def _weights_in_place(self) -> Iterator[None]:
        """Wrap a step that may assign to ``.data``, so that its result ends up in the storage that the waves use."""
        weights = [parameter.data for parameter in self.own]
        for index, assigned in self._assigned.items():  # the optimizer may update the parameter through its own tensor
            self.own[index].data = assigned.copy_(weights[index])
        try:
            yield
        finally:
            self._move_back(weights)

    def _move_back(self, weights: list[Tensor]) -> None:
        """Copy each parameter whose storage was replaced back into its tensor in ``weights``, and point it there.

        Raises:
            ValueError: The parameter's shape, dtype or device has changed.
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
        """Share this copy's state objects with the user's optimizer, and pass on group entries that steps changed.

        Args:
            wanted: The user's current hyperparameters. A change that has not been applied yet is not overwritten.
        """
        back: Mapped = {id(own): theirs for theirs, own in zip(self._theirs, self.own, strict=True)}
        pairs = list(zip(_with_wrapped(original), _with_wrapped(self.optimizer), strict=True))
        for shown, newest in pairs:
            state = {back.get(id(key), key): value for key, value in newest.state.items()}
            state = {key: spread_as(key, value) for key, value in state.items()}
            shown.state.clear()
            shown.state.update(state)
            back[id(newest)] = shown
            for name in _BASE_ATTRIBUTES & vars(newest).keys():  # aliases of these attributes must remain aliases
                back[id(vars(newest)[name])] = vars(shown)[name]
        for shown, newest in pairs:
            for name, value in vars(newest).items():
                if name not in _BASE_ATTRIBUTES and not name.endswith("_hooks") and not callable(value):
                    vars(shown)[name] = _copy(value, back, shares=True)
        groups = zip(original.param_groups, self.optimizer.param_groups, self.applied, wanted, strict=True)
        for shown_group, group, applied, users in groups:
            entries = {name: value for name, value in group.items() if name != "params"}
            for name, value in changed_entries(applied, entries).items():
                if name not in users or (name in applied and same_value(users[name], applied[name])):
                    shown_group[name] = cloned_value(value)

    def state_bytes(self) -> int:
        """Return the size of all tensors in the optimizer's state."""
        return sum(
            bytes_of(value) for _, state in self.states() for value in state.values() if isinstance(value, Tensor)
        )

    def states(self) -> Iterator[tuple[nn.Parameter, dict[str, Any]]]:
        """Yield each parameter that has optimizer state, with that state, in a fixed order."""
        states = self.optimizer.state
        for parameter in self.own:
            if state := states.get(parameter):
                yield parameter, state

    def _updated(self) -> list[nn.Parameter]:
        return [parameter for group in self.optimizer.param_groups for parameter in group["params"]]


def _only_reads(optimizer: Optimizer) -> bool:
    hooks = step_hook_tables(optimizer)
    known = type(optimizer) in _KEEP_GRADIENTS_INTACT and not any(hooks)
    return known and not any(group.get("nesterov") for group in optimizer.param_groups)


def _clip(parameters: Sequence[nn.Parameter], largest: float, *, copies: bool) -> Tensor:
    """Clip bitwise like ``clip_grad_norm_`` and return the norm, which for sharded parameters spans all ranks.

    Args:
        largest: The maximum norm, or infinity for no clipping.
        copies: Whether to replace the gradients by clipped copies instead of modifying them.
    """
    with_grad = [parameter for parameter in parameters if parameter.grad is not None]
    norm: Tensor = nn.utils.get_total_norm([parameter.grad for parameter in with_grad if parameter.grad is not None])
    if (ranks := getattr(next(iter(parameters), None), "ranks", None)) is not None:
        squares = norm.double().square()
        torch.distributed.all_reduce(squares, group=ranks)
        norm = squares.sqrt().to(norm.dtype)
    if largest == math.inf or not with_grad:
        return norm
    if not copies:
        nn.utils.clip_grads_with_norm_(with_grad, largest, norm)
        return norm
    factor = (largest / (norm + 1e-6)).clamp(max=1.0)
    gradients = [parameter.grad for parameter in with_grad if parameter.grad is not None]
    for parameter, clipped in zip(with_grad, foreach.mul(gradients, factor), strict=True):
        parameter.grad = clipped.to(parameter.dtype)  # a wider factor promotes a 0-dim gradient
    return norm


def stand_in(parameter: nn.Parameter) -> nn.Parameter:
    """Return a parameter that shares ``parameter``'s storage and has its attributes, for an optimizer to hold."""
    new = nn.Parameter(parameter.data, requires_grad=parameter.requires_grad)
    vars(new).update(vars(parameter))
    return new


def _with_wrapped(optimizer: Optimizer) -> list[Optimizer]:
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
