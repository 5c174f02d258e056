"""Building, loading and calling ``attention.cpp``.

A ``problem`` holds the float32 inputs of one attention call: the query, key, value and mask, the range of keys that
each query reads, the scale and the dropout. If the tensors are packed without padding, its ``rows`` locate each token.
``kept`` are the extra tensors that the forward has returned for the backward.
"""

import ctypes
import functools
import math
from collections.abc import Iterable, Sequence
from pathlib import Path

import torch
from torch import Tensor

from wavelet.devices.attention.problem import Dropout, Gradients, Output, PackedRows, Problem, Ranges
from wavelet.devices.building import LoadedKernel, load_kernel, load_or_warn

_SOURCE = Path(__file__).with_name("attention.cpp")
_VIEWS = (
    *("query", "key", "value", "ranges", "allowed", "bias", "output", "statistics", "output_gradient"),
    *("query_gradient", "key_gradient", "value_gradient", "bias_gradient"),
)
_SIZES = ("num_samples", "num_heads", "heads_per_group", "num_queries", "num_keys", "key_size", "value_size")
_QUERY_VIEWS = frozenset({"query", "output", "output_gradient", "query_gradient"})
_KEY_VIEWS = frozenset({"key", "value", "key_gradient", "value_gradient"})
_MAX_PART = 2**15
"""The most key elements in one task. With the values and the gradients of both, they take 512 KiB of cache."""
_MAX_KEYS_PER_PART = 512
"""The most keys in one task. This limits small heads, whose attention weights take more room than their keys.

Long texts then have enough tasks for 64 threads.
"""
_TRIAL_SHAPE = (2, 2, 41, 19)
"""The self-test's samples, heads, tokens and features. The last two fill a block and a vector, with a remainder."""


class _View(ctypes.Structure):
    _fields_ = (("data", ctypes.c_void_p), ("strides", ctypes.c_int64 * 3), ("packed_rows", ctypes.c_void_p))


class _Call(ctypes.Structure):
    _fields_ = (
        *((name, _View) for name in _VIEWS),
        *((name, ctypes.c_int64) for name in _SIZES),
        ("keys_per_part", ctypes.c_int64),
        ("turns", ctypes.c_void_p),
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
        flags: Extra compiler flags, which follow the usual ones.
        max_keys_per_part: The maximum number of keys that a thread processes in one task.

    Raises:
        BuildFailed: The kernel cannot be built or loaded on this machine.
    """

    def __init__(self, flags: Sequence[str] = (), *, max_keys_per_part: int = _MAX_KEYS_PER_PART) -> None:
        self._max_keys_per_part = max_keys_per_part
        self._kernel = load_kernel(_SOURCE, "wavelet_attention", _Call, self._try, flags)

    def forward(self, problem: Problem) -> Output:
        """Compute attention. If the keys are split among tasks, keep the output and statistics for the backward."""
        output = problem.empty_for_heads(problem.query, problem.value.size(3))
        *for_each_query, num_keys = problem.scores_shape
        statistics = output.new_empty(*for_each_query, 2) if self._keys_per_part(problem) < num_keys else None
        self._run(problem, output=output, statistics=statistics)
        return Output(output, () if statistics is None else (output, statistics))

    def backward(
        self, problem: Problem, kept: Sequence[Tensor], output_gradient: Tensor, *, needs_mask: bool
    ) -> Gradients:
        """Return the gradients of the query, key and value. With ``needs_mask``, also the additive mask's."""
        output, statistics = kept or (None, None)
        inputs = problem.query, problem.key, problem.value
        query, key, value = (problem.empty_for_heads(tensor, tensor.size(3)) for tensor in inputs)
        mask = query.new_zeros(problem.scores_shape) if needs_mask else None
        self._run(
            problem,
            output=output,
            statistics=statistics,
            output_gradient=output_gradient,
            query_gradient=query,
            key_gradient=key,
            value_gradient=value,
            bias_gradient=mask,
        )
        return Gradients(query, key, value, mask)

    def _try(self, kernel: LoadedKernel) -> Iterable[tuple[Tensor, Tensor]]:
        """Self-test a causal call: return its output and gradients, each paired with a float64 reference."""
        self._kernel = kernel
        _, _, num_tokens, size = _TRIAL_SHAPE
        tensors = torch.randn(4, *_TRIAL_SHAPE, dtype=torch.float32, generator=torch.Generator().manual_seed(0))
        query, key, value, output_gradient = tensors
        ranges = Ranges.without_mask(num_tokens, num_tokens, is_causal=True)
        problem = Problem(query, key, value, None, ranges, size**-0.5, Dropout())
        output, kept = self.forward(problem)
        gradients = self.backward(problem, kept, output_gradient, needs_mask=False)

        query, key, value = (tensor.double().requires_grad_() for tensor in (query, key, value))
        causal_bias = query.new_full((num_tokens, num_tokens), -math.inf).triu(1)
        wanted = (query @ key.mT * problem.scale + causal_bias).softmax(-1) @ value
        wanted_gradients = torch.autograd.grad(wanted, (query, key, value), output_gradient.double())
        return [(output, wanted), *zip(gradients[:3], wanted_gradients, strict=True)]

    def _keys_per_part(self, problem: Problem) -> int:
        size = max(problem.key.size(3), problem.value.size(3))
        return max(1, min(problem.scores_shape[3], self._max_keys_per_part, _MAX_PART // size))

    def _run(self, problem: Problem, **tensors: Tensor | None) -> None:
        query, key, value, mask, ranges, scale, dropout, rows = problem
        tensors |= {"query": query, "key": key, "value": value, "ranges": torch.from_numpy(ranges.bounds)}
        tensors["allowed" if mask is not None and mask.dtype == torch.bool else "bias"] = mask
        # This also keeps the copies alive during the call.
        readable = {name: _with_adjacent_columns(tensor) for name, tensor in tensors.items() if tensor is not None}
        num_samples, num_heads, num_queries, num_keys = problem.scores_shape
        keys_per_part = self._keys_per_part(problem)
        num_parts = math.ceil(num_keys / keys_per_part)
        turns = query.new_zeros(num_samples, num_heads, num_queries, dtype=torch.int32) if num_parts > 1 else None
        call = _Call(
            **{name: _view_of(tensor, _rows_of(name, rows)) for name, tensor in readable.items()},
            num_samples=num_samples,
            num_heads=num_heads,
            heads_per_group=num_heads // key.size(1),
            num_queries=num_queries,
            num_keys=num_keys,
            key_size=key.size(3),
            value_size=value.size(3),
            keys_per_part=keys_per_part,
            turns=None if turns is None else turns.data_ptr(),
            scale=scale,
            gain=dropout.gain,
            drop_below=dropout.drop_below,
            seed=dropout.seed,
            num_threads=min(torch.get_num_threads(), num_samples * num_heads * num_parts),
            run_on_threads=self._kernel.run_on_threads,
        )
        # Torch allocates the workspace, so that budgets count it.
        workspace = query.new_empty(call.num_threads, self._kernel.workspace_size(ctypes.byref(call)))
        call.workspace = workspace.data_ptr()
        self._kernel.run(ctypes.byref(call))


@functools.cache
def native_attention() -> NativeAttention | None:
    """Return the kernel, which the first call loads. If it is unavailable, warn once and return None."""
    return load_or_warn(NativeAttention, "attention runs without Wavelet's kernel")


def _with_adjacent_columns(tensor: Tensor) -> Tensor:
    return tensor if tensor.stride(3) == 1 else tensor.contiguous()


def _rows_of(name: str, rows: PackedRows | None) -> Tensor | None:
    if rows is None:
        return None
    return rows.queries if name in _QUERY_VIEWS else rows.keys if name in _KEY_VIEWS else None


def _view_of(tensor: Tensor, rows: Tensor | None) -> _View:
    """Describe a tensor's address and strides to the kernel. A dimension of size 1 is broadcast."""
    num_samples, num_heads, num_tokens, _ = tensor.shape
    sample_stride, head_stride, token_stride, _ = tensor.stride()
    inner_strides = head_stride if num_heads > 1 else 0, token_stride if num_tokens > 1 else 0
    if rows is None:
        return _View(tensor.data_ptr(), (sample_stride if num_samples > 1 else 0, *inner_strides), None)
    return _View(tensor.data_ptr(), (rows.stride(0), *inner_strides), rows.data_ptr())
