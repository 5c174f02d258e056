"""Intercepts the collectives that the user's code calls, since the other ranks may not be making the same calls.

In a trial run, `LocalCollectives` fakes their results from this rank's values. With `noticing_collectives`, an attempt
at a batch that may be repeated is stopped before it has sent anything.
"""

from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet._utils._torch.ambient import Bystander
from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute
from wavelet._utils._torch.tensors import TorchDispatchMode, schema_of, tree_leaves

_FUNCTIONAL = ("all_", "reduce_scatter", "broadcast")
_COMMUNICATING_METHODS = (
    *("allreduce", "allgather", "all_gather", "alltoall", "all_to_all", "broadcast", "gather", "reduce", "scatter"),
    *("barrier", "monitored_barrier", "send", "recv"),
)
"""The name prefixes of the ``ProcessGroup`` methods that communicate, without any leading underscore."""


def has_other_ranks() -> bool:
    """Whether this process is one of several in a process group."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def _install(stack: ExitStack) -> None:
    for name in list(vars(dist.ProcessGroup)):
        if name.lstrip("_").startswith(_COMMUNICATING_METHODS):
            wrap_attribute(stack, dist.ProcessGroup, name, _PATCH.reporting)


_PATCH = NoticingPatch("collectives", _install)


class LocalCollectives(TorchDispatchMode, Bystander):
    """Answers this thread's collectives with copies of its own values, in the shapes that the ranks would send.

    With ``varies``, every second copy of floats is halved. Equal shards would give a head of two classes equal logits,
    and so leave no gradient to the layers below it.

    Attributes:
        count: The number of collectives that were called.
    """

    supports_higher_order_operators = True

    def __init__(self, *, varies: bool = False) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._varies = varies
        self.count = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(hasattr(kind, "to_local") for kind in types):  # a DTensor calls its collectives itself
            return NotImplemented
        if func.namespace == "c10d":
            self.count += 1
            return _in_place(func, args, varies=self._varies)
        if func.namespace == "_c10d_functional" and func.__name__.startswith(_FUNCTIONAL):
            self.count += 1
            return _functional(func, args)
        return func(*args, **(kwargs or {}))


def _in_place(func: Any, args: Any, *, varies: bool) -> Any:
    schema = schema_of(func)
    given = {argument.name: tree_leaves(value) for argument, value in zip(schema.arguments, args, strict=False)}
    tensors = [(name, value) for name, values in given.items() for value in values if isinstance(value, Tensor)]
    inputs = [tensor for name, tensor in tensors if name.startswith("input")]
    outputs = [tensor for name, tensor in tensors if name.startswith("output")]
    for target in given["tensors"] if func.__name__.startswith("recv") else outputs:
        _fill(target, inputs[0] if inputs else target.new_zeros(1))
        if varies and inputs and inputs[0].numel() and target.is_floating_point():
            for copy in target.detach().view(-1).split(inputs[0].numel())[1::2]:
                copy.div_(2)
    if inputs and outputs and inputs[0].is_cpu:  # gloo takes a temporary of the larger side's size
        max(inputs[0], outputs[0], key=Tensor.numel).clone()
    done: Any = torch.futures.Future()
    done.set_result(None)
    work = torch._C._distributed_c10d._create_work_from_future(done).boxed()
    return (None, work, (args[0], work))[len(schema.returns)]


def _functional(func: Any, args: Any) -> Any:
    if schema_of(func).is_mutable:
        return args[0]
    own = tree_leaves(args[0])
    shapes = func([local.to("meta") for local in own] if isinstance(args[0], list) else args[0].to("meta"), *args[1:])
    results = [_fill(local.new_empty(like.shape), local) for local, like in zip(own, tree_leaves(shapes), strict=True)]
    return results if isinstance(shapes, list) else results[0]


def _fill(target: Tensor, source: Tensor) -> Tensor:
    values = source.detach().flatten()
    for part in target.detach().view(-1).split(len(values)) if len(values) else ():
        part.copy_(values[: len(part)])
    if 0 < target.numel() < len(values):  # a reduce-scatter, whose result should depend on all values
        for part in values.split(target.numel())[1:]:
            target.detach().view(-1)[: len(part)].add_(part)
    return target
