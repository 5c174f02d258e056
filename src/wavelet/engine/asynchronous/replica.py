"""Makes each wave's replica of the model, and checks that it shares no mutable state with the original."""

import copy
import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, UninitializedParameter

from wavelet._utils._torch.autograd import gradient_hooks
from wavelet._utils._torch.modules import hook_tables
from wavelet.devices import local, parts_of
from wavelet.engine.asynchronous.hidden_state import plain_values
from wavelet.model.buffers_and_attributes import Attributes, BufferSlots, write
from wavelet.model.compiling import compile_as, compiled_forward, refuse_graphs

_GENERATORS = (torch.Generator, random.Random, numpy.random.Generator, numpy.random.RandomState)
_ADVICE = "pass replicate=, a function that builds a fresh model of the same structure"


class Replica:
    """A wave's copy of the model, with its parameters, modules and buffers listed in the original's order."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.parameters: list[nn.Parameter] = list(model.parameters())
        self.modules: list[nn.Module] = list(model.modules())
        self.buffers = BufferSlots(model)
        self._num_changes = 0
        training = [module.training for module in self.modules]
        self.modes = (training, [parameter.requires_grad for parameter in self.parameters])  # a new pair if they change

    def tied(self, loss: Tensor, weight: float | None) -> tuple[Tensor, float | None]:
        """Return a loss of the model as a function of `parameters`, together with its weight."""
        return loss, weight

    def set_attributes(self, attributes: Attributes) -> None:
        """Apply the user's changes to plain attributes."""
        if self._num_changes != attributes.num_changes:
            write(attributes.changed, self.modules)
            self._num_changes = attributes.num_changes

    def set_modes(self, *, training: list[bool], trainable: list[bool]) -> None:
        """Set each module's ``training`` and each parameter's ``requires_grad``, which a loss may have changed too."""
        if (training, trainable) != self.modes:
            self.modes = (training, trainable)
        if training != [module.training for module in self.modules]:
            for module, mode in zip(self.modules, training, strict=True):
                module.training = mode
        if trainable != [parameter.requires_grad for parameter in self.parameters]:
            for parameter, requires_grad in zip(self.parameters, trainable, strict=True):
                parameter.requires_grad_(requires_grad)


def check_model(model: nn.Module, *, num_waves: int) -> torch.device:
    """Check that a model can run in waves, and return its device.

    Raises:
        ValueError: The model has lazy or meta parameters, TorchScript submodules, several devices or no trainable
            parameter. With several waves, collectives and random generators inside the model are rejected too.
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
        for name, _ in plain_values(model, _GENERATORS):
            raise ValueError(
                f"{name!r} is a random generator of the model's own, which the waves would not share: draw from "
                "the default generator, or use waves=1."
            )
    return devices.pop()


def _check_scripts(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule) and next(_tensors(module), None) is not None:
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
                f"the buffer {buffer!r} is a view of the parameter {weight!r}, and copying the model breaks the "
                "aliasing. Call detach() on the parameter in forward() instead."
            )
        raise ValueError(
            f"{name!r} and {other!r} are different parameters in the same memory, which a replica would not preserve: "
            "tie them by assigning one Parameter to both."
        )


def _extent(tensor: Tensor) -> int:
    """Return the bytes from a tensor's first element to the end of its last."""
    steps = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return (steps + 1) * tensor.element_size()


def make_replicas(
    model: nn.Module, count: int, replicate: Callable[[], nn.Module] | None = None, *, compile: bool = False
) -> list[Replica]:
    """Return independent copies of ``model`` that keep its ties, frozen weights, modes, hooks and attributes.

    Args:
        replicate: A function that builds a fresh model of the same structure, if ``copy.deepcopy`` cannot copy it.
        compile: Whether to compile each copy's forward.

    Raises:
        ValueError: The model cannot be copied, or a copy shares state with it or differs in structure.
    """
    replicas: list[Replica] = []
    for _ in range(count):
        fresh = _copied(model) if replicate is None else _rebuilt(model, replicate)
        _check_same_structure(model, fresh)
        for other in [model, *(replica.model for replica in replicas)]:
            _check_independent(other, fresh)
        for old, new in zip(model.parameters(), fresh.parameters(), strict=True):
            _copy_extras(old, new)
        for old_module, new_module in zip(model.modules(), fresh.modules(), strict=True):
            new_module.training = old_module.training
            if isinstance(new_module, nn.RNNBase):
                new_module.flatten_parameters()  # cuDNN wants one chunk of memory, and copying has split it
        compile_as(model, fresh)
        if compile:
            fresh.forward = compiled_forward(fresh, release_lock=count > 1 and next(model.parameters()).is_cpu)
        replicas.append(Replica(fresh))
    return replicas


def _copied(model: nn.Module) -> nn.Module:
    # deepcopy copies .grad too, which would waste the memory of one gradient per wave.
    gradients = [(parameter, parameter.grad) for parameter in model.parameters()]
    for parameter, _ in gradients:
        parameter.grad = None
    # deepcopy rejects non-leaf tensors that a forward has left in attributes, such as an auxiliary loss.
    memo = {id(tensor): tensor.detach().clone() for _, tensor in plain_values(model, Tensor) if not tensor.is_leaf}
    try:
        return copy.deepcopy(model, memo)
    except Exception as error:
        raise ValueError(f"the model cannot be copied for the waves ({error}): {_ADVICE}.") from error
    finally:
        for parameter, gradient in gradients:
            parameter.grad = gradient


def _rebuilt(model: nn.Module, replicate: Callable[[], nn.Module]) -> nn.Module:
    fresh = replicate()
    if not isinstance(fresh, nn.Module):
        raise ValueError(f"replicate() gave a {type(fresh).__name__}: it must build a torch.nn.Module.")
    _check_same_structure(model, fresh)
    with torch.no_grad():
        for old, new in zip(model.parameters(), fresh.parameters(), strict=True):
            if local(new) is new:
                new.data = old.detach().clone()
            else:
                local(new).copy_(local(old))
            new.requires_grad_(old.requires_grad)
    BufferSlots(fresh).load(BufferSlots(model).clone())
    return fresh


def _tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    yield from model.named_parameters(remove_duplicate=False)
    yield from model.named_buffers(remove_duplicate=False)


def _check_same_structure(model: nn.Module, fresh: nn.Module) -> None:
    def outline(module: nn.Module) -> Any:
        first: dict[int, int] = {}
        tensors = [
            (name, tuple(t.shape), t.dtype, first.setdefault(id(t), len(first)))  # the number shows which are tied
            for name, t in _tensors(module)
        ]
        return tensors, [f"{type(part).__module__}.{type(part).__qualname__}" for part in module.modules()]

    if outline(model) != outline(fresh):
        raise ValueError(f"a copy of the model differs from it in parameters, buffers, ties or modules: {_ADVICE}.")


def _copy_extras(old: nn.Parameter, new: nn.Parameter) -> None:
    """Copy what deepcopy drops from a parameter: its attributes, tensor hooks and post-accumulate hooks."""
    for name, value in vars(old).items():
        if name not in vars(new):
            setattr(new, name, value)
    if not (new.is_floating_point() or new.is_complex()):
        return  # it has no gradient, and so no hooks
    new.requires_grad_(True)  # a frozen parameter accepts no hook
    for hook in gradient_hooks(old):
        new.register_hook(hook)
    for post_hook in (getattr(old, "_post_accumulate_grad_hooks", None) or {}).values():
        new.register_post_accumulate_grad_hook(post_hook)
    new.requires_grad_(old.requires_grad)


def _check_independent(model: nn.Module, fresh: nn.Module) -> None:
    """Reject a copy that shares mutable state with the original."""
    originals = {place for _, tensor in _tensors(model) for place in _storage_addresses(tensor)}
    for name, tensor in _tensors(fresh):
        if not originals.isdisjoint(_storage_addresses(tensor)):
            raise ValueError(f"a copy of the model shares {name!r} with the original: {_ADVICE}.")
    modules = {id(module) for module in model.modules()}
    for name, module in fresh.named_modules():
        if id(module) in modules:
            raise ValueError(f"a copy of the model shares the module {name!r} with the original: {_ADVICE}.")
        for hook in _hooks_of(module):
            if any(id(part) in modules for part in _closed_over(hook)):
                raise ValueError(
                    f"a hook of {name or 'the model'!r} is a function that holds the original model (a lambda or "
                    f"an inner function that uses self), so a copy would write to the original: {_ADVICE}."
                )
        forward = module.__dict__.get("forward")
        if id(getattr(forward, "__self__", None)) in modules:
            raise ValueError(f"in a copy of the model, {name!r} calls the original's forward: {_ADVICE}.")


def _storage_addresses(tensor: Tensor) -> list[int]:
    return [part.untyped_storage().data_ptr() for part in parts_of(tensor) if part.numel()]


def _hooks_of(module: nn.Module) -> Iterator[Any]:
    for hooks in hook_tables(module):
        yield from hooks.values()


def _closed_over(function: Any) -> Iterator[Any]:
    """Yield the values in a function's closure and its default arguments."""
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the cell is still empty
            yield cell.cell_contents
    yield from getattr(function, "__defaults__", None) or ()
    yield from (getattr(function, "__kwdefaults__", None) or {}).values()
