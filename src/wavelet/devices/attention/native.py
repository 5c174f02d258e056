"""Building, loading and calling ``attention.cpp``."""

from __future__ import annotations

import ctypes
import functools
import logging
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from wavelet.devices.attention.problem import Gradients, Problem
from wavelet.devices.building import BuildFailed, load_kernel

_SOURCE = Path(__file__).with_name("attention.cpp")
_VIEWS = (
    *("query", "key", "value", "ranges", "allowed", "bias", "output", "output_gradient"),
    *("query_gradient", "key_gradient", "value_gradient", "bias_gradient"),
)
_SIZES = ("num_samples", "num_heads", "heads_per_group", "num_queries", "num_keys", "key_size", "value_size")


class _View(ctypes.Structure):
    _fields_ = (("data", ctypes.c_void_p), ("strides", ctypes.c_int64 * 3))


class _Call(ctypes.Structure):
    _fields_ = (
        *((name, _View) for name in _VIEWS),
        *((name, ctypes.c_int64) for name in _SIZES),
        ("scale", ctypes.c_float),
        ("gain", ctypes.c_float),
        ("drop_below", ctypes.c_uint32),
        ("seed", ctypes.c_uint64),
        ("workspace", ctypes.c_void_p),
        ("num_threads", ctypes.c_int64),
        ("run_on_threads", ctypes.c_void_p),
    )


class NativeAttention:
    """The compiled kernel. It releases the GIL, and uses the calling thread's share of torch's threads.

    Args:
        flags: for the compiler, after the usual ones.

    Raises:
        BuildFailed: it cannot be had on this machine.
    """

    def __init__(self, flags: Sequence[str] = ()) -> None:
        self._kernel = load_kernel(_SOURCE, "wavelet_attention", flags)

    def forward(self, problem: Problem) -> Tensor:
        """Return the output."""
        output = problem.empty_for_heads(problem.query, problem.value.size(3))
        self._run(problem, output=output)
        return output

    def backward(self, problem: Problem, output_gradient: Tensor, *, of_mask: bool) -> Gradients:
        """Return the gradients, with that of an additive mask only if ``of_mask``."""
        inputs = problem.query, problem.key, problem.value
        query, key, value = (problem.empty_for_heads(tensor, tensor.size(3)) for tensor in inputs)
        mask = query.new_zeros(problem.scores_shape) if of_mask else None
        self._run(
            problem,
            output_gradient=output_gradient,
            query_gradient=query,
            key_gradient=key,
            value_gradient=value,
            bias_gradient=mask,
        )
        return Gradients(query, key, value, mask)

    def _run(self, problem: Problem, **tensors: Tensor | None) -> None:
        query, key, value, mask, ranges, scale, dropout = problem
        tensors |= {"query": query, "key": key, "value": value, "ranges": torch.from_numpy(ranges.bounds)}
        tensors["allowed" if mask is not None and mask.dtype == torch.bool else "bias"] = mask
        # This also keeps the copies alive during the call.
        readable = {name: _with_adjacent_columns(tensor) for name, tensor in tensors.items() if tensor is not None}
        num_samples, num_heads, num_queries, num_keys = problem.scores_shape
        call = _Call(
            **{name: _view_of(tensor) for name, tensor in readable.items()},
            num_samples=num_samples,
            num_heads=num_heads,
            heads_per_group=num_heads // key.size(1),
            num_queries=num_queries,
            num_keys=num_keys,
            key_size=key.size(3),
            value_size=value.size(3),
            scale=scale,
            gain=dropout.gain,
            drop_below=dropout.drop_below,
            seed=dropout.seed,
            num_threads=min(torch.get_num_threads(), num_samples * num_heads),
            run_on_threads=self._kernel.run_on_threads,
        )
        # Torch allocates the workspace, so that budgets count it.
        workspace = query.new_empty(call.num_threads, self._kernel.workspace_size(ctypes.byref(call)))
        call.workspace = workspace.data_ptr()
        self._kernel.run(ctypes.byref(call))


@functools.cache
def native_attention() -> NativeAttention | None:
    """Return the kernel, which the first call builds; None if it cannot be had."""
    try:
        return NativeAttention()
    except BuildFailed as error:
        logging.getLogger("wavelet").info("Attention runs in plain torch, because %s.", str(error))
        return None


def _with_adjacent_columns(tensor: Tensor) -> Tensor:
    return tensor if tensor.stride(3) == 1 else tensor.contiguous()


def _view_of(tensor: Tensor) -> _View:
    """A dimension of size 1 is broadcast."""
    strides = (stride if size > 1 else 0 for size, stride in zip(tensor.shape[:3], tensor.stride(), strict=False))
    return _View(tensor.data_ptr(), tuple(strides))
