"""Detects and rejects state that a forward keeps in plain attributes, since it would diverge between replicas."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.tensors import version_of
from wavelet.devices import tensors_in
from wavelet.devices.fingerprint import fingerprints
from wavelet.model.compiling import is_compiled
from wavelet.model.snapshot import Snapshot


@contextmanager
def refuse_hidden_state(model: nn.Module, but: Collection[nn.Module] = ()) -> Iterator[None]:
    """Wrap a forward, and reject it if it reads a tensor in a plain attribute and also replaces or modifies it.

    A tensor that is only written (attention weights kept for inspection, an auxiliary loss) or only read (a table of
    rotary angles) is not state. A compiled forward cannot be observed, so there every tensor counts as read.

    Args:
        but: The submodules to exempt.

    Raises:
        ValueError: The forward keeps such state. The message names the attributes.
    """
    before = {name: (tensor, version_of(tensor)) for name, tensor in plain_tensors(model, but).items()}
    if before and not is_compiled(model):
        with _Reads(tensor for tensor, _ in before.values()) as reads:
            yield
        read = reads.seen
    else:
        yield
        read = {id(tensor) for tensor, _ in before.values()}
    after: dict[str, Any] = dict(plain_values(model, Tensor, but)) if before else {}
    changed = sorted(
        name
        for name, (tensor, version) in before.items()
        if id(tensor) in read and (after.get(name) is not tensor or version_of(tensor) != version)
    )
    if changed:
        raise ValueError(
            f"the forward changes {', '.join(map(repr, changed))}, a tensor held as a plain attribute, which the "
            "waves would not share: register it with register_buffer, so that it passes from batch to batch (with "
            "divide=False and accumulate=2 if it has an entry for each sample), or use waves=1."
        )


@contextmanager
def refuse_written_parameters(model: nn.Module) -> Iterator[None]:
    """Wrap a forward, and raise a ValueError if it modifies a parameter, since each wave has its own copy."""
    weights = {name: weight for name, weight in model.named_parameters() if weight.layout == torch.strided}
    before = fingerprints(list(weights.values()))
    yield
    for name, old, new in zip(weights, before, fingerprints(list(weights.values())), strict=True):
        if new != old:
            raise ValueError(
                f"the forward writes the parameter {name!r}, which the waves do not share: run a batch through the "
                "model first if that only sets it up, move a momentum encoder between the batches instead of in the "
                "forward, or use waves=1."
            )


@contextmanager
def refuse_untied_buffers(model: nn.Module) -> Iterator[None]:
    """Wrap a forward, and raise a ValueError if it replaces a tied buffer under only some of its names."""
    before = _ties(model)
    yield
    if untied := sorted(before - _ties(model)):
        name, other = untied[0]
        raise ValueError(
            f"the forward replaces only one of {other!r} and {name!r}, which were one buffer: "
            "register a clone() in one of them, or use waves=1."
        )


def _ties(model: nn.Module) -> set[tuple[str, str]]:
    """Return (alias, first name) for each additional name under which a buffer is registered."""
    first: dict[int, str] = {}
    named = model.named_buffers(remove_duplicate=False)
    return {(name, known) for name, buffer in named if (known := first.setdefault(id(buffer), name)) != name}


def plain_tensors(model: nn.Module, but: Collection[nn.Module] = ()) -> dict[str, Tensor]:
    """Return the tensors among the `plain_values`, except for parameters, which an RNN lists there."""
    return {name: tensor for name, tensor in plain_values(model, Tensor, but) if not isinstance(tensor, nn.Parameter)}


def plain_values(model: nn.Module, kind: Any, but: Collection[nn.Module] = ()) -> Iterator[tuple[str, Any]]:
    """Yield (name, value) for instances of ``kind`` in plain module attributes, or in lists, tuples and dicts there."""
    modules = ((path, module) for path, module in model.named_modules() if module not in but)
    return Snapshot(modules, tensors=False).plain_values(kind)


class _Reads(TorchFunctionMode):
    """Records which of ``tensors`` are passed to any torch function, without changing the call."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()
        self._watched = {id(tensor) for tensor in tensors}
        self.seen: set[int] = set()

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if func.__name__ not in _SHAPE_AND_KIND:
            self.seen.update(id(tensor) for tensor in tensors_in((args, kwargs)) if id(tensor) in self._watched)
        return func(*args, **kwargs)


_SHAPE_AND_KIND = frozenset({"__get__", "size", "dim", "numel", "__len__", "is_floating_point", "is_contiguous"})
"""Metadata queries do not count as reads, since a table may be rebuilt for a longer batch."""
