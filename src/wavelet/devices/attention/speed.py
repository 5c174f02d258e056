"""Which calls of attention are expected to be faster in Wavelet's kernel than in torch's.

``is_native`` says whether the compiled kernel is available, or the portable one would run. It may build the kernel, so
it is asked only about a call that could gain.
"""

from collections.abc import Callable

from wavelet._utils._torch import processor
from wavelet.devices.attention.function import Arguments
from wavelet.devices.attention.problem import Ranges

_MIN_QUERIES = 8
"""The kernel computes a vector of queries at a time, so with fewer most of its work would be in vain."""
_MIN_PORTABLE_WORK = 3
"""The least work of one sample, in units of ``min_work``, for the portable kernel, which calls torch's
operators for each sample."""
_MAX_SHARE_IF_SLOWER = 0.35
"""The largest share of computed scores at which our kernel gains, where torch's is about twice as fast per score.
That holds against our portable kernel, and may hold on AMX and on Arm BF16."""
_MAX_SHARE_BESIDE_MATRIX_UNIT = 0.15
"""The largest share where torch multiplies on Apple's matrix unit, which is up to five times as fast as four cores."""
_MAX_SHARE_WITH_MASK = 0.6
"""The largest share where our kernel must read a mask or a bias, at up to 1.6 times torch's time per score."""
_LARGE_HEAD, _MANY_KEY_NUMBERS = 128, 2**19
"""From this head size and this many key elements per head, torch's causal kernel is 1.06 to 1.3 times as fast on
Intel."""
_WORK_PER_SCORE_AND_FEATURE = 4
"""A forward has two products, each with a multiplication and an addition."""


def is_large(call: Arguments, min_work: float, *, is_native: Callable[[], bool], is_trial: bool = False) -> bool:
    """Whether the call's work pays for the Python code around it, which takes about ``min_work`` operations.

    With ``is_trial``, the call's few samples stand for a whole batch.
    """
    num_samples, num_heads, num_queries, size = call.query.shape
    work_per_sample = _WORK_PER_SCORE_AND_FEATURE * num_heads * num_queries * call.key.size(2) * size
    if num_queries < _MIN_QUERIES or (num_samples * work_per_sample < min_work and not is_trial):
        return False
    return is_native() or work_per_sample >= _MIN_PORTABLE_WORK * min_work


def is_faster(
    call: Arguments, ranges: Ranges, mean_size: float | None = None, *, is_native: Callable[[], bool]
) -> bool:
    """Whether torch is expected to take longer. A caller that knows the ``mean_size`` of the ranges may give it."""
    has_learned_bias = call.attn_mask is not None and call.attn_mask.requires_grad
    if call.dropout_p or has_learned_bias:  # torch has no kernel for these, and keeps all scores
        return True
    share = (mean_size or ranges.mean_size()) / call.key.size(2)
    if processor.current().has_apple_unit:
        return share <= _MAX_SHARE_BESIDE_MATRIX_UNIT
    has_faster_products = processor.current().product_speed(call.dtype) > 1
    if has_faster_products and processor.current().bf16_units is processor.Bf16Units.AVX512 and is_native():
        return True  # torch's kernel for bfloat16 is slower there than ours, which computes in float32
    if not is_native() or has_faster_products or _suits_blocks_of_mkl(call):
        return share <= _MAX_SHARE_IF_SLOWER
    if not ranges.is_exact:
        return share <= _MAX_SHARE_WITH_MASK
    # Torch keeps a copy of a mask in floats for each call. Without one, its kernel is as good if nothing is left out.
    return call.attn_mask is not None or share < 1


def _suits_blocks_of_mkl(call: Arguments) -> bool:
    """Whether the call is mostly large products, for which torch has a library that is tuned for this processor."""
    _, _, num_keys, size = call.key.shape
    has_large_heads = size >= _LARGE_HEAD and num_keys * size >= _MANY_KEY_NUMBERS
    return call.is_causal and has_large_heads and processor.current().mkl_vendor == "GenuineIntel"
