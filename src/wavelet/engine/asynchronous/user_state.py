"""Keeps the user's model and optimizer in sync with the waves' tensors.

Their settings are read before each batch, and they receive the newest weights and optimizer state at each drain.
"""

import itertools
import operator
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from wavelet._utils._torch.tensors import version_of, without_subclass_overrides
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices import local
from wavelet.devices.fingerprint import fingerprints
from wavelet.devices.gradients import has_gradients
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.exchange.transport.fsdp import is_sharded, reshard
from wavelet.model.buffers_and_attributes import BufferSlots, Values, cloned, fits
from wavelet.model.guarded import Guard
from wavelet.optimizers import HyperParameters, changed_entries, members, read_hyper_parameters
from wavelet.waves.rules.rule import UpdateRule


class UserState:
    """The user's model and optimizer. Changes to them apply to the batches that are submitted afterwards.

    Between two drains the model's weights and buffers are stale, and a wave may be writing to them. They are therefore
    guarded, so that using one drains the engine.

    Args:
        optimizer: The user's optimizer, or a wrapper that combines several.
        newest: A bound method that publishes the newest state or raises. It is called when the model or the optimizer
            is used between two drains, and is held by a weak reference.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, newest: Callable[[], None]) -> None:
        self.model = model
        self.optimizer = optimizer
        self.parameters: list[nn.Parameter] = list(model.parameters())
        self._names = [name for name, _ in model.named_parameters()]
        self._modules = list(model.modules())
        self._buffers = BufferSlots(model)
        self._shown_buffers = self._buffers.values()
        show = _weakly_bound(newest)
        self._guard = Guard(lambda _: show())
        self._is_sharded = is_sharded(model)
        self.optimizers = members(optimizer)
        self._hooks = [hook for member in self.optimizers for hook in _before_use(member, show)]
        if self._is_sharded:  # an FSDP2 forward reads its weights without passing the guard
            show_if_guarded = partial(_call_if_raised, self._guard, show)
            self._hooks.append(model.register_forward_pre_hook(show_if_guarded, prepend=True))
            self._hooks.append(model.register_state_dict_pre_hook(show_if_guarded))
        self._seen = self._wanted = read_hyper_parameters(optimizer)
        self._remember_groups()
        self._fingerprints: list[int] = []
        self._states: list[tuple[Any, int]] = []

    def attach(self, rule: UpdateRule, buffers: list[Tensor | None]) -> None:
        """Connect to the state that the waves train.

        Args:
            rule: The update rule, which owns the newest weights.
            buffers: The buffers as the last forward left them.
        """
        self._rule, self._newest_buffers = rule, buffers

    # Read before each batch.

    def read(self) -> HyperParameters:
        """Return the current hyperparameters of the user's parameter groups."""
        now = read_hyper_parameters(self.optimizer, self._seen)
        if now is not self._seen:
            self._wanted = tuple(
                {**wanted, **changed_entries(seen, new)}
                for wanted, seen, new in zip(self._wanted, self._seen, now, strict=False)
            )
            self._seen = now[: len(self._wanted)]
        return self._wanted

    def optimizer_was_replaced(self) -> bool:
        """Whether the user loaded the optimizer or changed which parameters are in its groups."""
        return self._loaded() or self._members != self._group_members()

    def trains_shared(self) -> bool:
        """Whether the user wants to train a weight that was frozen so far, and that the waves share."""
        return any(self.parameters[index].requires_grad for index in self._rule.shared)

    def give_optimizer(self) -> None:
        """Let every wave adopt the loaded optimizer, or the added groups. All waves must be idle.

        Raises:
            ValueError: An added group holds a parameter that is not in the model.
        """
        if not self._groups_fit():
            raise ValueError(
                "a parameter group was added to one of several optimizers, or has a parameter that is not in the "
                "model: make a new engine for that."
            )
        now = read_hyper_parameters(self.optimizer)
        if self._loaded():
            self._rule.adopt_optimizer(self.optimizer)
            self._seen = self._wanted = now
        else:
            self.read()
            self._rule.regroup(self.optimizer)
            self._seen = (*self._seen[: len(now)], *now[len(self._seen) :])
            self._wanted = (*self._wanted[: len(now)], *now[len(self._wanted) :])
        self._remember_groups()

    def apply_modes(self, tensors: WaveTensors) -> None:
        """Give an idle wave the modes of the user's modules, and the ``requires_grad`` of the user's weights."""
        with without_subclass_overrides():  # bypasses the guard
            trainable = [parameter.requires_grad for parameter in self.parameters]
        tensors.set_modes(training=[module.training for module in self._modules], trainable=trainable)

    @contextmanager
    def lending(self, substitutes: Mapping[int, Tensor]) -> Iterator[None]:
        """Surround a wave's use of the model, as a `wavelet.engine.asynchronous.tensors.Lend`."""
        if not self._is_sharded or not self._guard.is_raised:
            with self._guard.substituting(substitutes):
                yield
            return
        self._guard.lower()  # FSDP2 gathers from the user's own shards
        try:
            yield
        finally:
            self._raise_guard()

    # Called at a drain, and when training resumes.

    def publish(self) -> None:
        """Give the user's objects the newest weights (the same storage), optimizer state, buffers and loss scale.

        Raises:
            ValueError: The user has replaced parameters meanwhile.
        """
        self._show()
        self._states = self._optimizer_state()
        self._fingerprints = fingerprints(self.parameters)
        self._check_parameters()

    def leave(self) -> None:
        """Release the user's model and optimizer when the engine ends; later changes to them are not adopted.

        If the waves have not run since `publish`, they already hold the newest state, with the user's later changes.
        """
        if self._guard.is_raised:
            self._show()
        for hook in self._hooks:
            hook.remove()

    def _show(self) -> None:
        rule = self._rule
        if self._guard.is_raised:
            self.read_buffers()
        self._guard.lower()
        for parameter, newest in zip(self.parameters, rule.weights[rule.newest], strict=True):
            if self._is_sharded:  # FSDP2 gathers from fixed storage, which must not be replaced
                local(parameter).copy_(newest.detach())
            elif parameter.data_ptr() != newest.data_ptr() or parameter.numel() == 0:
                parameter.data = newest.data
        if self.optimizer_was_replaced() and self._groups_fit():
            self.give_optimizer()
        if not self.optimizer_was_replaced():
            rule.optimizer_of(rule.newest).publish(self.optimizer, self.read())
            self._seen = read_hyper_parameters(self.optimizer, self._seen)
        self._buffers.load(self._newest_buffers)
        if rule.loss_scale is not None:
            rule.loss_scale.publish()

    def show_loaded(self, wanted: HyperParameters) -> None:
        """Write the hyperparameters of a loaded state into the user's parameter groups."""
        for group, entries in zip(self.optimizer.param_groups, wanted, strict=True):
            group.update(entries)
        self._wanted = wanted
        self._seen = read_hyper_parameters(self.optimizer)
        self._remember_groups()

    def adopt(self) -> None:
        """Let every wave take over what the user wrote since `publish`: weights, states, buffers, loss scale.

        Raises:
            ValueError: The model's parameters are other objects or have other shapes than before.
        """
        self._check_parameters()
        rule = self._rule
        own = list(map(local, self.parameters))
        for index, (parameter, weight) in enumerate(zip(own, rule.weights[rule.newest], strict=True)):
            if parameter.shape != weight.shape or parameter.dtype != weight.dtype:
                raise ValueError(
                    f"{self._names[index]!r} has changed from {tuple(weight.shape)}, {weight.dtype} to "
                    f"{tuple(parameter.shape)}, {parameter.dtype}: make a new engine for the new model."
                )
        changed = list(map(operator.ne, fingerprints(self.parameters), self._fingerprints))
        for index in itertools.compress(range(len(changed)), changed):
            rule.write(index, own[index].data)
        if has_gradients(itertools.compress(self.parameters, changed)):
            warn(
                "the model was trained between two batches, with gradients that are not the engine's: if a backward() "
                "and an optimizer.step() are left in your loop, delete them, as engine.step() makes the updates.",
                TrainingWarning,
            )
        if not self._loaded() and not _are_same(self._optimizer_state(), self._states):
            rule.adopt_optimizer(self.optimizer)
        self._buffers.save(self._newest_buffers)
        if rule.loss_scale is not None:
            rule.loss_scale.adopt()

    def guard(self) -> None:
        """Guard the user's tensors until the next `publish`, because the waves run from now on."""
        self._shown_buffers = self._buffers.values()
        self._raise_guard()
        self._states = []

    def _raise_guard(self) -> None:
        self._guard.raise_([*self.parameters, *(buffer for buffer in self._shown_buffers if buffer is not None)])

    def read_buffers(self) -> None:
        """Adopt the buffers that the user has replaced while the waves run."""
        self.take_buffers(self._buffers.values(), self._shown_buffers)

    def take_buffers(self, now: Values, before: Values) -> None:
        """Adopt the buffers that the user or a forward has replaced while the waves run.

        The user's model gets a new tensor for each of them too, so that putting the old tensor back is noticed. The old
        tensor keeps its last value.
        """
        if all(map(operator.is_, now, before)):
            return
        for index, (new, old) in enumerate(zip(now, before, strict=True)):
            if new is old:
                continue
            shown, last = self._shown_buffers[index], self._newest_buffers[index]
            self._newest_buffers[index] = own = cloned(new)
            if shown is not None:
                self._guard.leave(shown)
                if last is not None and fits(shown, last):
                    shown.data.copy_(last)
            shown = self._shown_buffers[index] = None if own is None else own.detach()
            self._buffers.put(index, shown)
            if shown is not None:
                self._guard.raise_([shown])

    def _check_parameters(self) -> None:
        if self._is_sharded:
            reshard(self.model)
        if [id(p) for p in self.model.parameters()] != [id(p) for p in self.parameters]:
            raise ValueError("the model's parameters were replaced by others: make a new engine for the new model.")

    def _optimizer_state(self) -> list[tuple[Any, int]]:
        """Return every value in the optimizer's state, with its version counter."""
        return [(value, _version(value)) for value in _values_in(list(self.optimizer.state.values()))]

    def _remember_groups(self) -> None:
        self._members = self._group_members()
        self._group_lists = [optimizer.param_groups for optimizer in self.optimizers]

    def _groups_fit(self) -> bool:
        known = {id(parameter) for parameter in self.parameters}
        groups = self._group_members()
        added = len(self.optimizers) > 1 and len(groups) != len(self._members)  # it may shift later optimizers' groups
        return not added and all(member in known for group in groups for member in group)

    def _loaded(self) -> bool:
        """Return whether ``load_state_dict`` was called, which gives an optimizer a new list of groups."""
        lists = [optimizer.param_groups for optimizer in self.optimizers]
        return not all(map(operator.is_, lists, self._group_lists))

    def _group_members(self) -> list[list[int]]:
        return [[id(parameter) for parameter in group["params"]] for group in self.optimizer.param_groups]


def _values_in(state: Any) -> Iterator[Any]:
    items = state.values() if isinstance(state, Mapping) else state if isinstance(state, (list, tuple)) else None
    if items is None:
        yield state
    else:
        for item in items:
            yield from _values_in(item)


def _version(value: Any) -> int:
    return version_of(value) if isinstance(value, Tensor) else 0


def _are_same(now: list[tuple[Any, int]], before: list[tuple[Any, int]]) -> bool:
    return len(now) == len(before) and all(
        new is old and version == seen for (new, version), (old, seen) in zip(now, before, strict=True)
    )


def _before_use(optimizer: Optimizer, show: Callable[[], None]) -> list[RemovableHandle]:
    """Call ``show`` before the optimizer saves or loads a state. A load needs the other optimizers to be current."""

    def call(used: Optimizer, *_: Any) -> None:
        if used is optimizer:  # the waves' copies have the same hooks
            show()

    return [optimizer.register_state_dict_pre_hook(call), optimizer.register_load_state_dict_pre_hook(call)]


def _call_if_raised(guard: Guard, show: Callable[[], None], *_: Any) -> None:
    if guard.is_raised:
        show()


def _weakly_bound(method: Callable[[], None]) -> Callable[[], None]:
    """Wrap a bound method without keeping its object alive."""
    found = weakref.WeakMethod(method)

    def call() -> None:
        alive = found()
        if alive is not None:
            alive()

    return call
