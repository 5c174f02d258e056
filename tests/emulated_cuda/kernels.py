"""The CUDA kernels of the emulated GPU. Each runs the CPU's kernel on aliases of its tensors."""

import math
import re
import warnings
from contextlib import nullcontext
from functools import partial

import torch
from torch import Tensor

from . import attention
from .gpu import gpu

aten, CPU = torch.ops.aten, torch.device("cpu")
_METADATA = {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "is_set_to", "set_"}
_WAIT = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "unique_consecutive", "unique_dim"}
_INDEXING = {"index", "_index_put_impl_"}
_WHOLE = ("aten::_foreach_", "aten::convolution", "aten::copy_")
"""One launch on a GPU, which the CPU composes of other operators."""
_COLLECTIVES = ("allreduce_", "broadcast_", "allgather_", "_allgather_base_", "barrier")
_ASSERTED = re.compile(
    r"out of bounds|out of range(?! \(expected)|out of DATA bounds|between 0 and 1|Expected p_in|"
    r"invalid multinomial|probability tensor contains|number of ones in mask|valid range"
)
"""The CPU's messages for the values of an argument, which a GPU can only check in an assertion inside the kernel."""
_libraries = []


def register():
    """A CUDA build of torch has kernels of its own, which these replace."""
    operators, collectives = (torch.library.Library(each, "IMPL") for each in ("aten", "c10d"))
    _libraries.extend((operators, collectives))
    with warnings.catch_warnings(action="ignore"):  # of replacing a kernel
        for name in torch._C._dispatch_get_all_op_names():
            if name.startswith("aten::"):
                _register_operator(operators, name)
        for operator, kernel in attention.KERNELS.items():
            operators.impl(operator, partial(_launch, operator, kernel=kernel), "CUDA")
        operators.impl("record_stream", lambda *_: None, "CUDA")
        for key in "CUDA", "AutogradCUDA":
            operators.impl("scaled_dot_product_attention", attention.fused, key)
        for name in _COLLECTIVES:
            collectives.impl(name, partial(_collective, getattr(torch.ops.c10d, name)), "CUDA")


def _register_operator(library, name):
    has = partial(torch._C._dispatch_has_kernel_for_dispatch_key, name)
    if not (has("CPU") or has("CUDA") or name.startswith(_WHOLE)):
        return
    packet, _, overload = name.removeprefix("aten::").partition(".")
    operator = getattr(getattr(aten, packet), overload or "default")
    if has("CompositeImplicitAutograd"):
        for key in ("CUDA", "AutogradCUDA") if has("CUDA") else ():
            library.impl(operator, operator.decompose, key)
    elif operator not in (*attention.KERNELS, aten.record_stream.default):
        library.impl(operator, partial(_SPECIAL.get(packet, _launch), operator), "CUDA")


def _map(change, value):
    if isinstance(value, dict):
        return {key: _map(change, each) for key, each in value.items()}
    return type(value)(_map(change, each) for each in value) if type(value) in (list, tuple) else change(value)


def _tensors(value):
    found = []
    _map(lambda each: isinstance(each, Tensor) and found.append(each), value)
    return found


def _on_host(value, *, only_reads=False):
    if isinstance(value, torch.device):
        return CPU
    if not (isinstance(value, Tensor) and value.is_cuda):
        return value
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype, device=CPU)
    storage = value.untyped_storage()
    address = torch._C._data_address(value) if only_reads else storage.data_ptr()  # which copies a shared storage
    memory = torch._C._construct_storage_from_data_pointer(address, CPU, storage.nbytes())
    alias = torch.empty(0, dtype=value.dtype, device=CPU)
    return alias.set_(memory, value.storage_offset(), value.shape, value.stride())


def _launch(operator, *args, kernel=None, **kwargs):
    name, given = operator.overloadpacket.__name__, _tensors((args, kwargs))
    gpu.require_alive()
    _require_one_device(name, given, kwargs)
    is_indexed_slowly = name in _INDEXING and any(each.is_cpu or each.dtype == torch.bool for each in _tensors(args[1]))
    if name in _WAIT or name.startswith("_unique") or is_indexed_slowly:
        gpu.wait()
    originals, written = {}, _written(operator, args, kwargs)
    for tensor in written:
        _on_host(tensor)
    if gpu.capture is not None:
        return _capture(operator, kernel or operator, args, kwargs, written)

    def lend(value):
        alias = _on_host(value, only_reads=True)
        originals[id(alias)] = alias, value
        return alias

    def take(value):
        if not isinstance(value, Tensor):
            return value
        if id(value) in originals:
            own = originals[id(value)][1]
            if own.shape != value.shape:  # an out= argument
                own.resize_(value.shape)
                _on_host(own).copy_(value)
            return own
        is_new = value.untyped_storage().resizable() and not value._is_view()
        return gpu.adopt(value if is_new else value.clone())

    with torch.no_grad(), torch._C.DisableTorchFunction():
        result = _map(take, _run(operator, kernel or operator, _map(lend, args), _map(lend, kwargs)))
    made = _tensors(result) or given
    gpu.counts.launches += not name.startswith("empty") and any(each.numel() for each in made)
    gpu.counts.operations += _operations(name, args, made)
    return result


def _run(operator, kernel, args, kwargs):
    names = [argument.name for argument in operator._schema.arguments]
    rate = dict(zip(names, args, strict=False)).get("dropout_p", 0 if "dropout_p" in names else 1)
    draws = rate and torch.Tag.nondeterministic_seeded in operator.tags and "backward" not in operator.name()
    with gpu.drawing() if draws else nullcontext():
        try:
            return kernel(*args, **kwargs)
        except (IndexError, RuntimeError) as error:
            if _ASSERTED.search(str(error)):
                gpu.failed_assertion = f"{operator.overloadpacket.__name__}: {error}"
            if "type 'Tensor'" not in str(error):
                raise
            return operator.overloadpacket(*args, **kwargs)  # a number in a tensor's place


def _written(operator, args, kwargs):
    arguments = operator._schema.arguments
    given = dict(zip((argument.name for argument in arguments), args, strict=False)) | kwargs
    is_update = given.get("training", False)  # BatchNorm's schema does not declare its writes
    names = [each.name for each in arguments if each.is_write or (is_update and each.name.startswith("running_"))]
    return _tensors([given.get(name) for name in names])


def _capture(operator, kernel, args, kwargs, written):
    """Record a kernel. It runs once on copies of what it writes, only to show the forms of its results."""
    graph, originals = gpu.capture, {}
    graph.before_kernel()

    def for_trial(value):
        alias = _on_host(value, only_reads=True)
        if any(value is tensor for tensor in written):
            alias = alias.clone()
            originals[id(alias)] = alias, value
        elif isinstance(value, Tensor) and value.is_cuda and value.dtype in (torch.int32, torch.int64):
            alias = torch.zeros_like(alias)  # it may not have its values yet, and zero is a valid index
        return alias

    state, targets = gpu.generator.get_state(), []

    def take(value):
        if not isinstance(value, Tensor):
            return value
        if id(value) in originals:
            targets.append(None)
            own = originals[id(value)][1]
            return own if own.shape == value.shape else own.resize_(value.shape)  # an out= argument
        targets.append(value.clone())
        return graph.allocate(targets[-1])

    with torch.no_grad(), torch._C.DisableTorchFunction():
        trial = [_map(for_trial, each) for each in (args, kwargs)]
        result = _map(take, _run(operator, kernel, *trial))
        fixed = [_map(partial(_on_host, only_reads=True), each) for each in (args, kwargs)]
    gpu.generator.set_state(state)

    def work():
        for target, found in zip(targets, _tensors(_run(operator, kernel, *fixed)), strict=True):
            if target is not None:
                target.copy_(found)

    if not operator.overloadpacket.__name__.startswith("empty"):
        graph.record(work)
    return result


def _operations(name, args, made):
    if name in ("mm", "addmm", "bmm", "baddbmm"):
        return 2 * made[0].numel() * _tensors(args)[-1].size(-2)
    if name.startswith("_scaled_dot_product"):
        return (10 if name.endswith("backward") else 4) * made[0].numel() * args[2].size(-2)
    return 0


def _require_one_device(name, given, kwargs):
    if kwargs.get("pin_memory"):
        raise RuntimeError("Only dense CPU tensors can be pinned")
    if name not in _INDEXING and any(each.is_cpu and each.dim() for each in given):
        raise RuntimeError(f"Expected all tensors to be on the same device, but {name} got one on the CPU")


def _copy(operator, target, source, non_blocking=False):
    source = source if isinstance(source, Tensor) else torch.tensor(source, device=CPU)
    if gpu.capture is not None and target.numel():
        if target.is_cuda != source.is_cuda:
            gpu.wait()
        return _capture(operator, operator, (target, source), {}, [target])
    gpu.counts.launches += bool(target.numel())
    if target.is_cuda != source.is_cuda and target.numel() and not non_blocking:
        gpu.wait()
    with torch.no_grad(), torch._C.DisableTorchFunction():
        _on_host(target).copy_(_on_host(source, only_reads=True))
        if target.is_cpu and non_blocking and target.is_contiguous():
            gpu.arriving.append((target, target.clone()))
            target.data.fill_(math.nan if target.is_floating_point() else 1)
    return target


def _resize(operator, tensor, size, *, memory_format=None):
    if list(tensor.shape) != list(size):
        like = torch.empty(size, dtype=tensor.dtype, device="meta", memory_format=memory_format)
        tensor.set_(torch.empty_like(like, device="cuda").untyped_storage(), 0, size, like.stride())
    return tensor


def _metadata(operator, *args, **kwargs):
    return operator.redispatch(torch._C.DispatchKeySet(torch._C.DispatchKey.CPU), *args, **kwargs)


def _softmax(operator, values, dim, half_to_float):
    return _launch(operator, values.float() if half_to_float else values, dim, False)


def _collective(operator, *args):
    """Gloo has finished it on return, which a GPU's stream would ensure without the host."""
    result = operator(*_map(_on_host, args))
    torch.distributed.Work.unbox(result[-1] if isinstance(result, tuple) else result).wait()
    return (args[0], result[1]) if isinstance(result, tuple) else result


_SPECIAL = {
    **dict.fromkeys(_METADATA, _metadata),
    **dict.fromkeys(("_softmax", "_log_softmax"), _softmax),
    "copy_": _copy,
    "resize_": _resize,
}
