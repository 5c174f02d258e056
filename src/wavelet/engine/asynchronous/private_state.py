"""Warns about state of which each replica has a private copy that has diverged from the user's model.

Only weights, buffers and some scalar attributes pass between the model and its replicas. From time to time, a *look*
compares everything else that the user's code reaches in them, as `Reach` finds it: containers, objects, arrays, plain
tensors and other scalars.

1. Something is reported if a replica's copy differs from the model's, and either has changed since the last look.
2. The first look at a replica follows its first forward, so whatever that has set up is no change.
3. A tensor that a forward has put in the place of another is a result or a cache. `hidden_state` refuses one that is
   also read. Where no plain forward can show that, as with a given number of microbatches, rule 1 applies to it.
4. An iterator is always reported.

For example, ``self.queue.append(keys)`` in a forward is reported after the second forward of a replica, and
``model.settings.alpha = 0.1`` in the training loop at the next look.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import ProxyTypes, WeakValueDictionary

import numpy
from torch import Tensor, nn

from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.devices.fingerprint import fingerprints
from wavelet.engine.asynchronous.replica import Replica
from wavelet.model.buffers_and_attributes import OF_EVERY_MODULE, Attributes, is_simple
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.loss_state import MAX_BYTES
from wavelet.safety.state.places import is_plain_tensor
from wavelet.safety.state.reach import Reach, own_attributes

_MAX_DISTANCE = 64
"""The interval between looks, in forwards of a replica, doubles up to this. A look at ResNet-50 takes about 20 ms."""


class _Held(NamedTuple):
    """The object that holds some state, and a plain value that changes with that state."""

    holder: Any
    summary: Any


class PrivateState:
    """Compares the replicas with the ``model`` from which they were just made.

    Args:
        attributes: Tracks the scalar attributes that do pass between the model and its replicas.
        refuses_state: Whether `hidden_state` watches the first forwards, so that a replaced tensor needs no report
            (rule 3).
    """

    def __init__(
        self, loss: Any, model: nn.Module, replicas: Sequence[Replica], attributes: Attributes, *, refuses_state: bool
    ) -> None:
        self._refuses_state = refuses_state
        self._loss = loss
        self._model = model
        self._replicas = replicas
        self._attributes = attributes
        self._reported: set[str] = set()
        # The model's state at each replica's last look.
        self._model_summaries = [_summaries(self._read(model))] * len(replicas)
        self._replica_summaries: dict[int, dict[str, Any]] = {}
        holders = (held.holder for replica in replicas for held in self._read(replica.model).values())
        self._first_tensors = WeakValueDictionary({id(value): value for value in holders if type(value) is Tensor})

    def look_if_due(self, wave: int, num_forwards: int) -> None:
        """Compare an idle wave's replica with the model, if a look is due after ``num_forwards`` forwards."""
        if num_forwards.bit_count() == 1 or (num_forwards > 0 and num_forwards % _MAX_DISTANCE == 0):
            self._look(wave)

    def look_at_all(self) -> None:
        """Take a last look at the replicas that have run. All waves must be idle."""
        self._attributes.look()
        for wave in self._replica_summaries:
            self._replicas[wave].set_attributes(self._attributes)
            self._look(wave)

    def _look(self, wave: int) -> None:
        in_model, in_replica = self._read(self._model), self._read(self._replicas[wave].model)
        model_now, replica_now = _summaries(in_model), _summaries(in_replica)
        earlier_model, earlier_replica = self._model_summaries[wave], self._replica_summaries.get(wave, replica_now)
        self._model_summaries[wave], self._replica_summaries[wave] = model_now, replica_now
        shared = {id(held.holder) for held in in_model.values()}
        for name, (holder, summary) in in_replica.items():
            if issubclass(type(holder), Iterator) and id(holder) not in shared:  # its position cannot be compared
                self._report(name, "is an iterator", "so the waves get the same items")
            is_result = self._refuses_state and type(holder) is Tensor and id(holder) not in self._first_tensors
            if id(holder) in shared or is_result or name not in model_now or summary == model_now[name]:
                continue
            if summary != earlier_replica.get(name, summary):
                self._report(name, "changes during training", "so no wave sees the changes of another, nor do you")
            elif model_now[name] != earlier_model.get(name):
                self._report(name, "was changed after the engine was made", "which keeps the old value")

    def _report(self, name: str, change: str, consequence: str) -> None:
        variable = name.partition("[")[0]
        if variable not in self._reported:
            self._reported.add(variable)
            warn(
                f"{variable!r} {change}, but each wave's replica has its own copy of it, {consequence}. Unless it is "
                "only a cache, keep it in a buffer or outside the model, or use update='synchronous'.",
                TrainingWarning,
            )

    def _read(self, model: nn.Module) -> dict[str, _Held]:
        """Return by name the state that the loss can reach in ``model``. If names collide, the model's own wins."""
        tree = ModuleTree(model)
        reach = Reach(self._loss, tree)
        found = [*self._attributes_in(reach, tree), *_data_in(reach, tree)]
        return dict(reversed(found))

    def _attributes_in(self, reach: Reach, tree: ModuleTree) -> Iterator[tuple[str, _Held]]:
        passed_on = {(id(tree.modules[index]), name) for index, name in self._attributes.passed_on()}
        modules = [(f"model.{path}".rstrip("."), module) for path, module in tree.named_modules]
        objects = [(owner.name, owner.value) for owner in reach.owners if _is_in_model(owner.name)]
        for path, owner in (*modules, *objects):
            held = own_attributes(owner)
            for name in sorted(reach.named_among(held) - OF_EVERY_MODULE):
                if is_plain_tensor(value := held[name]):
                    yield f"{path}.{name}", _Held(value, _checksum(value))
                elif is_simple(value) and (id(owner), name) not in passed_on:
                    yield f"{path}.{name}", _Held(owner, repr(value))


def _data_in(reach: Reach, tree: ModuleTree) -> Iterator[tuple[str, _Held]]:
    for name, container in reach.containers:
        if _is_in_model(name):
            yield name, _Held(container, _outline(container))
    for name, container in reach.large_containers:
        if _is_in_model(name):
            yield name, _Held(container, len(container))
    buffers = set(map(id, tree.buffers.values()))
    for name, value in reach.values:
        if not _is_in_model(name) or id(value) in buffers:
            continue
        if is_plain_tensor(value) or type(value) is numpy.ndarray:
            yield name, _Held(value, _checksum(value))
        elif issubclass(type(value), Iterator) and type(value) not in ProxyTypes:
            yield name, _Held(value, None)


def _is_in_model(name: str) -> bool:
    """Return whether ``name`` lies in the model, outside nn.Module's tables of hooks, parameters and buffers."""
    return name.startswith("model.") and OF_EVERY_MODULE.isdisjoint(name.replace("[", ".").split("."))


def _outline(container: Any) -> Any:
    """Summarize a container by its plain items and its tensors' checksums. Other objects are compared separately."""

    def summary(item: Any) -> Any:
        if is_plain_tensor(item):
            return _checksum(item)
        return repr(item) if is_simple(item) else None

    if isinstance(container, dict):
        return [(summary(key), summary(item)) for key, item in list(dict.items(container))]
    items = list(map(summary, list(container)))
    return set(items) if isinstance(container, set) else items


def _checksum(values: Any) -> int | None:
    """Return the checksum of a tensor or array, or None if it is large or on a GPU, for which the host would wait."""
    if values.nbytes > MAX_BYTES:
        return None
    if isinstance(values, Tensor):
        return fingerprints([values])[0] if values.is_cpu and values.numel() and not values.is_quantized else None
    return None if values.dtype.hasobject else zlib.crc32(values.tobytes())


def _summaries(found: Mapping[str, _Held]) -> dict[str, Any]:
    return {name: held.summary for name, held in found.items()}
