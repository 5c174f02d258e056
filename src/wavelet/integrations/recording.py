"""Postpones a loss function's logging calls, so that each is made once, with the whole batch's values.

In a check or a microbatch, the numbers and tensors in each postponed call become outputs of the loss, which the engine
merges. A whole batch makes its calls at once.
"""

import copy
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from numbers import Real
from typing import Any, NamedTuple, NoReturn

from torch import Tensor, nn

from wavelet._utils._torch.tensors import version_of
from wavelet._utils.attributes import replaced_attributes
from wavelet.batch.rows import CannotSplit
from wavelet.devices import map_tensors
from wavelet.model.outputs import SHAPES, is_cache

_USES_METRIC = "the step uses the value of a metric, which microbatches have only after the last of them"


class Pending:
    """A placeholder for the result of a postponed call.

    It may be passed to another postponed call. Computing with it raises, which in the check keeps batches whole.
    """

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise CannotSplit(_USES_METRIC)

    __bool__ = __float__ = __str__ = __format__ = __getitem__ = __iter__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _refuse
    __neg__ = __pow__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __len__ = __int__ = __index__ = __abs__ = __pos__ = __round__ = __array__ = __eq__ = __ne__ = _refuse
    __mod__ = __rmod__ = __floordiv__ = __rfloordiv__ = __rpow__ = __matmul__ = __rmatmul__ = __setitem__ = _refuse
    __hash__ = object.__hash__

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # generic code probes for such names, as when it searches a result for tensors
            raise AttributeError(name)
        self._refuse()

    @classmethod
    def __torch_function__(cls, *_: Any, **__: Any) -> NoReturn:
        cls()._refuse()


class StaleState(Pending):
    """A placeholder for the state of a metric whose update is postponed.

    Any use raises, even as an argument of a postponed call.
    """

    __hash__ = Pending._refuse

    def __getattr__(self, name: str) -> NoReturn:
        self._refuse()


class _Call(NamedTuple):
    name: str
    function: Callable[..., Any]
    arguments: Any
    result: Pending


class _Output:
    """A placeholder for a call's argument that has become the output ``name`` of the loss. `replay` fills it in."""

    def __init__(self, name: str, value: Any) -> None:
        self.name, self.is_scalar = name, not getattr(value, "ndim", 0)


class Recording:
    """The postponed calls of one forward.

    Attributes:
        is_whole: Whether the forward has the whole batch and is not a rehearsal, so that it postpones nothing.
        notes: Values that the integration stores with the forward and handles by itself, such as the loss weight or
            TRL's metrics.
    """

    def __init__(self, *, is_whole: bool) -> None:
        self._calls: list[_Call] = []
        self._originals: dict[int, tuple[Tensor, int]] = {}  # by the id of a scalar's copy: the scalar and its version
        self._results: dict[Pending, Any] = {}
        self.is_whole = is_whole
        self.notes: dict[str, Any] = {}

    def postponed(self, name: str, function: Callable[..., Any]) -> Callable[..., Pending]:
        """Return a replacement for ``function`` that records each call under ``name``, and returns a `Pending`."""

        def record(*args: Any, **kwargs: Any) -> Pending:
            label = f"{name}({args[0]})" if args and isinstance(args[0], str) else name
            while any(call.name == label for call in self._calls):
                label += "+"  # repeated calls need distinct names for their outputs
            positional = [copy.copy(arg) if isinstance(arg, dict) else arg for arg in args]
            self._calls.append(_Call(label, function, _map((positional, kwargs), self._snapshot), Pending()))
            return self._calls[-1].result

        return record

    def postponing_logs(self, owner: object, names: Iterable[str]) -> AbstractContextManager[None]:
        """Return a context in which the named methods of ``owner``, if it has them, are postponed and return None."""
        if self.is_whole:
            return nullcontext()

        def record(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
            self.postponed(name, function)(*args, **kwargs)

        stand_ins = {name: partial(record, name, getattr(owner, name)) for name in names if hasattr(owner, name)}
        return replaced_attributes(owner, **stand_ins)

    def end_with(self, result: Any) -> None:
        """Record what the forward returns, so that `replay` returns it for the whole batch."""
        self._calls.append(_Call("result", lambda merged: merged, ([result], {}), Pending()))

    def _snapshot(self, value: Any) -> Any:
        """Copy a tensor, since the step may write to it later, as in ``self.log("term", loss); loss += penalty``."""
        if isinstance(value, StaleState):
            raise CannotSplit(_USES_METRIC)
        if not isinstance(value, Tensor):
            return value
        copied = value.detach().clone()
        if value.requires_grad and not value.dim():
            self._originals[id(copied)] = value, version_of(value)
        return copied

    def _is_loss(self, value: Any, loss: Tensor) -> bool:
        original, version = self._originals.get(id(value), (None, 0))
        return value is loss or (original is loss and version == version_of(loss))

    def take_outputs(self, loss: Tensor) -> dict[str, Any]:
        """Replace the values in the recorded calls by placeholders, and return the values by name.

        Key-value caches are replaced by None. The result also describes each call's ``layout``: its strings, booleans
        and Nones, and the shapes of its other values without their first dimension.
        """
        outputs: dict[str, Any] = {}

        def take(call: str, layout: list[Any], value: Any) -> Any:
            if self._is_loss(value, loss):
                return _Output("loss", value)
            if is_cache(value):
                return None
            if isinstance(value, (Pending, nn.Module)) or callable(value):
                return value
            if value is None or isinstance(value, (str, bool)):
                layout.append(value)
                return value
            name = f"{call}[{len(layout)}]"
            layout.append(getattr(value, "shape", ())[1:])
            outputs[name] = value
            return _Output(name, value)

        for index, call in enumerate(self._calls):
            layout: list[Any] = []
            self._calls[index] = call._replace(arguments=_map(call.arguments, partial(take, call.name, layout)))
            # All microbatches must have the same layout. Otherwise merging would fill the trimmed columns with zeros,
            # which would distort a metric.
            outputs[SHAPES + call.name] = str(layout)
        return outputs

    def replay(self, outputs: Mapping[str, Any]) -> Any:
        """Make the calls with the merged ``outputs``, which include the loss, and return the last one's result."""

        def fill(value: Any) -> Any:
            if isinstance(value, _Output):
                return _scalar(outputs[value.name]) if value.is_scalar else outputs[value.name]
            return self._results[value] if isinstance(value, Pending) else value

        result = None
        for call in self._calls:
            args, kwargs = _map(call.arguments, fill)
            result = self._results[call.result] = call.function(*args, **kwargs)
        return result


def _map(value: Any, change: Callable[[Any], Any]) -> Any:
    return map_tensors(value, change, opens=lambda item: not isinstance(item, nn.Module))


def _scalar(value: Any) -> Any:
    """Average a scalar that still has one entry per microbatch, as when the user has set ``microbatches=``."""
    if isinstance(value, list) and isinstance(value[0], Real):
        return sum(value) / len(value)
    return value.float().mean() if isinstance(value, Tensor) and value.dim() else value
