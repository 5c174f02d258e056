"""Detects and rejects state that a forward keeps in plain attributes, since it would diverge between replicas."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from wavelet._utils._torch.tensors import version_of
from wavelet.devices import tensors_in
from wavelet.devices.fingerprint import fingerprints
from wavelet.waves.compiling import is_compiled
from wavelet.waves.snapshot import Snapshot


@contextmanager
def refuse_hidden_state(model: nn.Module, but: Collection[nn.Module] = ()) -> Iterator[None]:
    """Around a forward: refuse tensors in plain attributes that it reads and then replaces or writes.

    What it only writes (attention weights kept to look at, an auxiliary loss) or only reads (a table of angles) is no
    state. A compiled forward cannot be watched: there, every tensor counts as read.

    Args:
        model: whose forward it is.
        but: modules in it that may.

    Raises:
        ValueError: naming the attributes.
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
            f"the forward changes {', '.join(map(repr, changed))}, a tensor held as a plain attribute, which each "
            "wave would have for itself: register it with register_buffer, so that it passes from batch to batch (with "
            "divide=False and accumulate=2 if it has an entry for each sample), or use waves=1."
        )


@contextmanager
def refuse_written_parameters(model: nn.Module) -> Iterator[None]:
    """Around a forward: refuse one that writes parameters, in a version of its own in each wave.

    Raises:
        ValueError: naming the first of them.
    """
    weights = {name: weight for name, weight in model.named_parameters() if weight.layout == torch.strided}
    before = fingerprints(list(weights.values()))
    yield
    for name, old, new in zip(weights, before, fingerprints(list(weights.values())), strict=True):
        if new != old:
            raise ValueError(
                f"the forward writes the parameter {name!r}, which each wave has for itself: run a batch through the "
                "model first if that only sets it up, move a momentum encoder between the batches instead of in the "
                "forward, or use waves=1."
            )


@contextmanager
def refuse_untied_buffers(model: nn.Module) -> Iterator[None]:
    """Around a forward: refuse one that puts another tensor in one alone of the places of a buffer.

    Raises:
        ValueError: naming the others.
    """
    before = _ties(model)
    yield
    if untied := sorted(before - _ties(model)):
        name, other = untied[0]
        raise ValueError(
            f"the forward puts another tensor in the place of one of {other!r} and {name!r}, which were one buffer: "
            "register a clone() in one of them, or use waves=1."
        )


def _ties(model: nn.Module) -> set[tuple[str, str]]:
    """The further places of each buffer, with its first."""
    first: dict[int, str] = {}
    named = model.named_buffers(remove_duplicate=False)
    return {(name, known) for name, buffer in named if (known := first.setdefault(id(buffer), name)) != name}


def plain_tensors(model: nn.Module, but: Collection[nn.Module] = ()) -> dict[str, Tensor]:
    """Return the tensors among the `plain_values`, except for parameters, which an RNN lists there."""
    return {name: tensor for name, tensor in plain_values(model, Tensor, but) if not isinstance(tensor, nn.Parameter)}


def plain_values(model: nn.Module, kind: Any, but: Collection[nn.Module] = ()) -> Iterator[tuple[str, Any]]:
    """Named objects of a kind in plain attributes of modules, also in lists, tuples and dicts there."""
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
