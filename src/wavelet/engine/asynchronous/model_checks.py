"""Refuses the models and the forwards for which each wave's own weights and buffers would go wrong."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from wavelet.devices import local
from wavelet.devices.fingerprint import fingerprints
from wavelet.model.compiling import refuse_graphs


def check_model(model: nn.Module, *, num_waves: int) -> torch.device:
    """Check that a model can run in waves, and return its device.

    Raises:
        ValueError: The model has lazy or meta parameters, TorchScript submodules, several devices or no trainable
            parameter. With several waves, collectives inside the model are rejected too.
    """
    _check_scripts(model)
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        if isinstance(tensor, (UninitializedParameter, UninitializedBuffer)):
            raise ValueError(f"{name!r} is lazy and has no shape yet: run one batch through the model first.")
        if tensor.is_meta:
            raise ValueError(f"{name!r} is on the meta device and has no values: materialise the model first.")
    _check_no_aliasing(model)
    devices = {tensor.device for tensor in [*model.parameters(), *model.buffers()]}
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ValueError("the model has no parameter that requires a gradient: there is nothing to train.")
    if len(devices) > 1:
        names = ", ".join(sorted(map(str, devices)))
        raise ValueError(f"the model lies on several devices ({names}): waves share one device, move it to one.")
    if num_waves > 1:
        if "cuda" in {device.type for device in devices}:
            refuse_graphs(model)
        for name, module in model.named_modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                raise ValueError(
                    f"{name or 'the model'!r} is a DistributedDataParallel, whose collectives would run from several "
                    "waves in an order that differs between ranks: give the module inside it."
                )
            if isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.max_norm is not None:
                raise ValueError(
                    f"{name or 'the model'!r} is an embedding with max_norm, whose forward writes its weight while "
                    "other waves train: clip the rows between the batches, or use waves=1."
                )
            if isinstance(module, nn.SyncBatchNorm):
                raise ValueError(
                    f"{name!r} is a SyncBatchNorm, whose collectives would run from several waves in an order that "
                    "differs between ranks: use BatchNorm, or waves=1."
                )
    return devices.pop()


def _check_scripts(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule) and [*module.parameters(), *module.buffers()]:
            raise ValueError(
                f"{name or 'the model'!r} was made by torch.jit, so the waves' updates cannot reach its weights: give "
                "the module that it was made from."
            )


def _check_no_aliasing(model: nn.Module) -> None:
    """Reject parameters that overlap in memory with each other or with buffers, since their copies would not."""
    buffers = {name for name, _ in model.named_buffers()}
    spans = sorted(
        (tensor.data_ptr(), tensor.data_ptr() + _extent(tensor), name)
        for name, tensor in (
            (name, local(value)) for name, value in (*model.named_parameters(), *model.named_buffers())
        )
        if tensor.numel() and tensor.layout == torch.strided
    )
    for (_, end, name), (start, _, other) in pairwise(spans):
        if start >= end or {name, other} <= buffers:
            continue
        if name in buffers or other in buffers:
            buffer, weight = (name, other) if name in buffers else (other, name)
            raise ValueError(
                f"the buffer {buffer!r} is a view of the parameter {weight!r}, and a wave's copies of them are "
                "apart. Call detach() on the parameter in forward() instead."
            )
        raise ValueError(
            f"{name!r} and {other!r} are different parameters in the same memory, but a wave's copies are apart: "
            "tie them by assigning one Parameter to both."
        )


def _extent(tensor: Tensor) -> int:
    """Return the bytes from a tensor's first element to the end of its last."""
    steps = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return (steps + 1) * tensor.element_size()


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
