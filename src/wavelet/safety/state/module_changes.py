"""Detects and undoes what a forward changes in the model, and in any other module that the loss calls.

Modules outside the model, such as a teacher or a metric, are not known beforehand. Each gets its `Snapshot` just before
the loss first uses it. There are three ways to find them: the loss function reaches them, a global hook sees their
call, or, once in each check, Python's profiler sees a call of any of their methods.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType, NoneType
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from wavelet._utils._torch.autograd import next_hook_number, remove_users_hooks
from wavelet._utils._torch.modules import BatchNorm, watching_modules
from wavelet._utils._torch.tensors import storage_id
from wavelet._utils._torch.wrappers import involves_other_ranks
from wavelet.decisions.refusal import Code, Refusal, Refused
from wavelet.exchange.transport.fsdp import is_sharded
from wavelet.model.module_contents import Change, ModuleContents, Withheld
from wavelet.model.module_tree import ModuleTree
from wavelet.model.outputs import leaves_of
from wavelet.safety.state.snapshot import Snapshot

CALLS_DDP = Refusal(Code.COMMUNICATES, "the loss calls a DistributedDataParallel module outside the model")
_SIMPLE = int, float, str, NoneType, torch.dtype, torch.device
_RUNNING_STATISTICS = "running_mean", "running_var", "num_batches_tracked"
_NUMERIC_KINDS = "biuf"
"""NumPy's letters for booleans, integers and floats."""


class ModuleChanges:
    """The snapshots of the model and of the other modules that the loss has used so far.

    Args:
        others: Modules outside the model that the loss is known to call.
        covers_model: False leaves out the model's own modules.

    Attributes:
        called: The outermost modules outside the model that have a snapshot, and any DDP module that was refused.
        calls: All modules that were called inside `watching`, by id.
    """

    def __init__(
        self, model: nn.Module | ModuleTree, others: Iterable[nn.Module] = (), *, covers_model: bool = True
    ) -> None:
        self._tree = ModuleTree.of(model)
        if not covers_model:
            self._tree.update()  # as `contents` does
        self._snapshots = [Snapshot(self._tree.contents() if covers_model else ())]
        self._seen = self._tree.by_id.copy()  # holding them keeps their ids unique
        self._captured_dicts: set[int] = set()  # the ids of the other modules' ``__dict__``
        self.called: list[nn.Module] = []
        self.calls: dict[int, nn.Module] = {}
        for module in others:
            self._add(module)
        self._num_known = len(self._snapshots)
        self._has_traced = False
        self._first_hook = next_hook_number()

    @property
    def modules(self) -> Iterable[nn.Module]:
        """The model's modules, and all other modules that are known so far."""
        return self._seen.values()

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Yield the parameters of the model and of the modules in ``called``."""
        yield from self._tree.named_parameters
        for module in self.called:
            named = module.named_parameters(prefix=type(module).__name__)
            yield from ((name, parameter) for name, parameter in named if not isinstance(parameter, Withheld))

    def add_all(self, modules: Iterable[nn.Module]) -> None:
        """Add the modules that the loss reaches, since a call of any method but their forward goes unnoticed."""
        for module in modules:
            self._add(module)

    def add_callers(self) -> None:
        """Add the modules whose methods are running on this thread, such as a metric's ``update``."""
        frame: FrameType | None = sys._getframe()
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("wavelet.engine."):
            self._add_owner_of(frame)
            frame = frame.f_back

    def watching(self) -> AbstractContextManager[None]:
        """Return a context in which the modules that this thread calls, or whose buffers it replaces, are added."""
        return watching_modules(self._before_call)

    @contextmanager
    def tracing_once(self) -> Iterator[None]:
        """The first time, also add the modules of which any method is called. That is too slow for every forward."""
        is_user_profiling = sys.getprofile() is not None
        if self._has_traced or is_user_profiling:
            yield
            return
        self._has_traced = True
        sys.setprofile(self._trace)
        try:
            yield
        finally:
            sys.setprofile(None)

    def changes(self, *, by_value: bool = True, strictly: bool = True, waits: bool = True) -> Iterator[Change]:
        """Yield what has changed.

        Args:
            by_value: Whether to include the parameters, and to compare the tensors of which the snapshots hold copies,
                such as small buffers, element by element. False leaves out all tensors without a copy, and makes only
                the cheap tests, such as of versions.
            waits: False leaves the values on a GPU to `changed_on_gpu`, so that the host does not wait.
            strictly: False ignores changes, other than those of buffers, in the modules that were first seen during the
                forward. An example is a metric that the loss updates only if ``engine.checking`` is false.
        """
        for index, snapshot in enumerate(self._snapshots):
            counts_attributes = strictly or index < self._num_known
            for change in snapshot.changes(by_value=by_value, waits=waits):
                if change.is_buffer or counts_attributes:
                    yield change

    def changed(self, *, by_value: bool = True, strictly: bool = True, waits: bool = True) -> str:
        """Return the name of the first of the `changes`, or an empty string."""
        changes = self.changes(by_value=by_value, strictly=strictly, waits=waits)
        return next((change.name.strip(".") for change in changes), "")

    def is_small_attribute(self, tensor: Tensor) -> bool:
        """Whether a tensor shares its memory with a plain attribute whose values `changes` can show."""
        attributes = (attribute for snapshot in self._snapshots for attribute in snapshot.small_attributes())
        return storage_id(tensor) in map(storage_id, attributes)

    def running_statistics(self) -> set[int]:
        """Return the ids of the buffers that BatchNorm layers in training mode update.

        A forward that skips tokens may change these, since it fails by itself if a BatchNorm gets skipped tokens.
        """
        layers = [module for module in self.modules if isinstance(module, BatchNorm) and module.training]
        buffers = (getattr(layer, name, None) for layer in layers for name in _RUNNING_STATISTICS)
        return {id(buffer) for buffer in buffers if buffer is not None}

    def without_running_statistics(self, changes: Iterable[Change]) -> list[Change]:
        """Return the changes of anything but the `running_statistics`."""
        changes = list(changes)
        statistics = self.running_statistics() if changes else set()
        return [change for change in changes if not (change.is_buffer and id(change.new) in statistics)]

    def changed_buffer(self, *, waits: bool = True, counts_statistics: bool = True) -> str:
        """Return the name of a buffer that has changed, or an empty string.

        If ``counts_statistics`` is false, changes of the `running_statistics` are ignored.
        """
        changes = (change for snapshot in self._snapshots for change in snapshot.changed_buffers(waits=waits))
        counted = changes if counts_statistics else self.without_running_statistics(changes)
        return next((change.name.strip(".") for change in counted), "")

    def changed_on_gpu(self, *, only_buffers: bool) -> Iterator[tuple[Change, Tensor]]:
        """Yield each GPU tensor that ``waits=False`` leaves out, with a flag on the GPU that says if it has changed."""
        for index, snapshot in enumerate(self._snapshots):
            counts_attributes = not only_buffers and index < self._num_known
            for change, differs in snapshot.changes_on_gpu():
                if change.is_buffer or counts_attributes:
                    yield change._replace(name=change.name.strip(".")), differs

    def restore(self, *, only_known: bool = False) -> None:
        """Undo the changes, except for writes to parameters and to large tensors that are not buffers.

        ``only_known`` leaves out the modules that were added later.
        """
        for snapshot in self._snapshots[: self._num_known] if only_known else self._snapshots:
            if any(snapshot.changes(by_value=True)):
                snapshot.restore()
                remove_users_hooks(self._tree.parameters, self._first_hook)  # their "registered" flag may be undone

    def _before_call(self, module: nn.Module) -> None:
        key = id(module)
        if key not in self._tree.by_id:
            if is_outside_ddp(module, self._tree.by_id):
                self.called.append(module)
                raise CallsDDP(module)
            self._add(module)
        self.calls[key] = module

    def _trace(self, frame: FrameType, event: str, _: Any) -> None:
        """Add the module whose method is being called, if there is one."""
        code = frame.f_code
        if event == "call" and code.co_argcount and code.co_varnames[0] == "self":
            self._add_owner_of(frame)

    def _add_owner_of(self, frame: FrameType) -> None:
        """Add a function's first argument if that is a module."""
        code = frame.f_code
        owner: Any = frame.f_locals.get(code.co_varnames[0]) if code.co_argcount else None
        if not issubclass(type(owner), nn.Module) or id(owner) in self._seen:
            return
        if code.co_name in ("__init__", "__setstate__"):  # a new module has no earlier state
            self._seen[id(owner)] = owner
        elif "_modules" in vars(owner):
            self._add(owner)

    def _add(self, outermost: nn.Module) -> None:
        if id(outermost) in self._seen:
            return
        named = outermost.named_modules(prefix=type(outermost).__name__)
        new = [(path, module) for path, module in named if id(module) not in self._seen]
        self._seen.update((id(module), module) for _, module in new)
        # What DDP, FSDP and lazy modules change belongs to state elsewhere, so it cannot be undone here.
        if isinstance(outermost, nn.parallel.DistributedDataParallel) or is_sharded(outermost):
            return
        if id(vars(outermost)) in self._captured_dicts:  # it is a view of a known module, with a replica's weights
            return
        self._captured_dicts.update(id(vars(module)) for _, module in new)
        contents = ModuleContents(new)
        if any(is_lazy(tensor) for _, tensor in (*contents.parameters, *contents.buffers)):
            return
        self._snapshots.append(Snapshot(contents))
        self.called.append(outermost)


class CallsDDP(Refused):
    """The loss was about to call ``wrapper``, a DDP module outside the engine's model.

    That module's collectives need one ordinary forward and backward per batch on every rank, so the engine may neither
    check, split nor skip.
    """

    def __init__(self, wrapper: nn.Module) -> None:
        super().__init__(*CALLS_DDP)
        self.wrapper = wrapper


def is_outside_ddp(module: nn.Module, model_ids: Container[int]) -> bool:
    """Whether a call of the module would involve other ranks, given the ids of the model's modules."""
    if not isinstance(module, nn.parallel.DistributedDataParallel) or id(module) in model_ids:
        return False
    is_bypassed = "forward" in vars(module) and id(module.module) in model_ids  # by an integration
    return not is_bypassed and involves_other_ranks(module)


def first_other_change(changes: Iterable[Change]) -> str:
    """Return the name of the first change that is not a kept value, or an empty string."""
    return next((change.name.strip(".") for change in changes if not _is_kept_value(change)), "")


def kept_values(changes: Iterable[Change]) -> dict[str, list[Any]]:
    """Return copies of the kept values among the changes, by the name of the attribute or container that holds them.

    A whole batch has one forward, as in the plain loop, so it may keep any value that does not depend on skipped
    tokens. Only an audit can show that, so such a value must consist of numbers, which the audit compares. A changed
    buffer, parameter, child or hook is not a kept value.

    For example, ``self.accuracy = correct / total`` passes the audit. ``self.mean = hidden.mean()`` fails it, since
    that includes what stands in for the padding. ``self.last = Categorical(logits=scores)`` cannot be compared.
    """
    values: dict[str, list[Any]] = {}
    for change in filter(_is_kept_value, changes):
        values.setdefault(change.place.strip("."), []).extend(map(_copied, leaves_of(change.new, 0)))
    return values


def _is_kept_value(change: Change) -> bool:
    return bool(change.place) and all(map(_is_comparable, leaves_of(change.new, 0)))


def _is_comparable(leaf: Any) -> bool:
    if type(leaf) is Tensor:  # and so not deferred
        return leaf.layout == torch.strided and not (leaf.is_nested or leaf.is_complex())
    if isinstance(leaf, (numpy.ndarray, numpy.generic)):
        return leaf.dtype.kind in _NUMERIC_KINDS
    return isinstance(leaf, _SIMPLE)


def _copied(leaf: Any) -> Any:
    """Copy a tensor or an array, since in-place writes are undone before the audit compares it."""
    if isinstance(leaf, (numpy.ndarray, numpy.generic)):
        return torch.from_numpy(numpy.array(leaf))
    return leaf.detach().clone() if isinstance(leaf, Tensor) else leaf
