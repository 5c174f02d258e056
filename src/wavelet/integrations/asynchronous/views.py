"""A view of the user's module that has the weights of a replica, and shares everything else with the module."""

import itertools
from collections.abc import Iterable
from copy import deepcopy
from typing import Any, ClassVar, cast

from torch import nn
from torchmetrics import Metric, MetricCollection

from wavelet._utils._torch.modules import child_table, parameter_table
from wavelet.engine.asynchronous.hidden_state import plain_values
from wavelet.integrations.asynchronous.mirrors import Replacements


class _InPlaceOf:
    """A mixin that makes a view of the user's layer, with the weights, buffers and training mode of a replica.

    The view shares the layer's ``__dict__``, and so everything else, even if it changes later: hooks, lists, counters,
    the trainer. A forward therefore reads and writes these as it would without waves.
    """

    _copy: ClassVar[Any]
    _theirs: ClassVar[nn.Module]
    """The user's layer. It is kept alive, or a new layer could reuse its id after the user has replaced it."""
    _parameters: ClassVar[Any]
    _modules: ClassVar[Any]
    _buffers = property(lambda self: self._copy._buffers)

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return type(cls._theirs)(*args, **kwargs)  # as when a Sequential is sliced

    @property
    def training(self) -> bool:
        """The replica's training mode, as the engine or the loss has set it."""
        mode: bool = self._copy.training
        return mode

    @training.setter
    def training(self, mode: bool) -> None:
        self._copy.training = mode

    def __getattr__(self, name: str) -> Any:
        for held in (self._parameters, self._buffers, self._modules):
            if name in held:
                return held[name]
        return super().__getattr__(name)  # type: ignore[misc]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return nn.Module.__call__(self._copy, *args, **kwargs)  # the replica runs the engine's hooks, and then `_run`

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)  # type: ignore[misc]

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._theirs

    def __hash__(self) -> int:
        return hash(self._theirs)


class _ForwardOfView:
    """The ``forward`` of a replica's layer. A copy of the replica, as for a check, gets the layer's own again."""

    def __init__(self, view: _InPlaceOf, layer: nn.Module) -> None:
        self._view, self._own = view, layer.forward

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._view._run(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return deepcopy(self._own, memo)


class _Following(dict[str, Any]):
    """A mirror of a layer's ``_parameters`` or ``_modules``, with a wave's objects in place of the user's.

    Args:
        theirs: The dict of the user's layer.
        mine: The replacement for each of the user's weights and layers.
    """

    def __init__(self, theirs: dict[str, Any], mine: Replacements) -> None:
        super().__init__()
        self._theirs, self._mine, self._seen = theirs, mine, dict[str, int]()

    def follow(self) -> None:
        """Before a forward: take over what the user has changed."""
        seen = {name: id(member) for name, member in self._theirs.items()}
        if seen != self._seen:
            self._seen = seen
            self.clear()
            self.update({name: self._mine.for_wave(member) for name, member in self._theirs.items()})


def view_of(module: nn.Module, copy: nn.Module) -> tuple[nn.Module, list[_Following]]:
    """Return a view of ``module`` with the weights of ``copy``, and the tables to ``follow()`` before each forward."""
    weights, layers = dict(copy.named_parameters()), dict(copy.named_modules())
    mine = Replacements()
    for name, weight in module.named_parameters():
        mine.add(weight, weights.get(name, weight))
    left = metrics_of(module)  # metrics get no view: they see all batches, and are known by their identity
    holding = {name.partition("[")[0] for name, _ in plain_values(module, (nn.Module, nn.Parameter))}
    for name, theirs in module.named_modules():
        if name not in layers or theirs in left:
            continue
        if isinstance(theirs, nn.RNNBase) or hasattr(theirs, "_orig_mod"):  # cuDNN's weights, and what is compiled
            mine.add(theirs, layers[name])
        else:
            lists = [held.rpartition(".")[2] for held in holding if held.rpartition(".")[0] == name]
            mine.add(theirs, _layer_in_place_of(theirs, layers[name], mine, lists))
    in_place: list[Any] = [view for view in mine if isinstance(view, _InPlaceOf)]
    tables: list[Any] = [held for view in in_place for held in (parameter_table(view), child_table(view))]
    return mine.for_wave(module), tables


def metrics_of(module: nn.Module) -> set[nn.Module]:
    """Return the torchmetrics objects in a module, with their submodules."""
    found = (child.modules() for child in module.modules() if isinstance(child, (Metric, MetricCollection)))
    return set(itertools.chain(*found))


def _layer_in_place_of(theirs: nn.Module, copy: nn.Module, mine: Replacements, lists: Iterable[str]) -> nn.Module:
    kind, entries = type(theirs), {name: _entry(name, mine) for name in lists}
    weights, layers = (_Following(vars(theirs)[name], mine) for name in ("_parameters", "_modules"))
    held = {"_parameters": property(lambda _: weights), "_modules": property(lambda _: layers)}
    content = {"_copy": copy, "_theirs": theirs, "__module__": kind.__module__, **held, **entries}
    new: Any = object.__new__(type(kind.__name__, (_InPlaceOf, kind), content))
    object.__setattr__(new, "__dict__", vars(theirs))
    for hooks in ("_forward_hooks", "_forward_pre_hooks"):
        for key in vars(theirs)[hooks]:  # the copy has them as well, and they run with ``new``
            getattr(copy, hooks).pop(key, None)
    copy.forward = _ForwardOfView(new, copy)
    return cast(nn.Module, new)


def _entry(name: str, mine: Replacements) -> property:
    """Return a property for a plain attribute that holds layers or weights. Reading it gives their replacements."""
    return property(
        lambda self: mine.for_wave(vars(self)[name]),
        lambda self, value: vars(self).update({name: mine.for_user(value)}),
    )
