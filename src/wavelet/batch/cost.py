"""The cost model that chooses microbatches. It counts operations and never reads a clock, so runs are reproducible.

1. Work is measured in floating-point operations of a float32 matrix product; other costs are converted to that unit.
   Faster products, as in bfloat16 on AMX, are less work, so the fixed costs weigh more beside them.
2. Samples are sorted by length and cut into consecutive groups. A group costs its padded size: its number of rows
   times its longest sample.
3. Each microbatch adds a fixed overhead, and two waves lose some time in which only one of them has work.
4. No thread can share the host's time for calling operators, so that counts once for each thread. A choice therefore
   depends only on the work for each thread: 16 threads choose as two do for an eighth of the work.
5. Among the groupings that are about as fast as the best, the one with most microbatches wins, for its memory.

For example, samples of lengths 100, 90, 20 and 10 cost 400 tokens as one batch, 240 in two groups, and 220 in four.
With an overhead of 30 tokens for each microbatch, one wave takes 430, 300 and 340, so two groups are chosen.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy
import torch
from numpy.typing import NDArray

from wavelet._utils._torch import processor
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.operator_counts import OperatorCounts
from wavelet.batch.shapes import shapes_in
from wavelet.devices import tensors_in

MIN_WORK = 1.5e6
"""The mean work per operator and thread below which two waves mostly wait for the GIL."""
PER_ELEMENT = 30
"""The work of writing one element of an activation."""
PER_WEIGHT = 50
"""The work of reading one weight from memory and packing it for a product."""
PER_CAST = 50
"""The work of making a 16-bit copy of one weight, which under autocast each microbatch does again."""
PER_OPERATOR = 1.3e6
"""The work that a thread of each wave could do, in a forward and its backward, while the host calls one operator.
An AMD EPYC core does about 80 GFLOPS, and such a call takes it about 25 microseconds."""
PER_REWRITTEN = 2.9e6
"""`PER_OPERATOR` for a forward that skips tokens, whose calls take 30 microseconds more on the EPYC."""
PER_BYTE = 800
"""The work of one thread while a byte is all-reduced on a slow link, of about 500 Mbit/s."""
MAX_MICROBATCHES = 16
"""More would save little further memory or padding, while each adds its overhead."""

_THREADS_LIKE_MATRIX_UNIT = 8
"""The fewest threads that Apple's matrix unit counts as. It multiplies as fast as 16 EPYC cores with any number of
threads, but speeds up no other operator."""
_MIN_BATCH = 4000
"""The least work of a forward, in `MIN_WORK`. Switching from all threads to two waves costs about 10 ms a batch."""
_CASTING = PER_CAST / MIN_WORK
"""`PER_CAST` in the same units, for the same reason."""
_ONE_WAVE = 0.25
"""How much slower work is with all threads in one wave than in two waves. About one microbatch runs like that."""
_FOR_MEMORY = 1.01
"""More microbatches are preferred, for their memory, while they are predicted to take at most this much longer."""
_HALVES_PENALTY = 1.08
"""Without skipping, one or two microbatches save no memory, so they must be this much faster than more."""
_MAX_CUTS = 64
"""Into how many runs of samples the search divides a batch. More would fit the lengths better, in quadratic time."""
DOMINANT_SHARE = 2 / 3
"""If one microbatch has more of a batch's work, the other wave is idle for so long that one wave is faster."""
SKIPPED = 0.25
"""What a skipped token still costs, in attention and in copies, relative to one that is computed."""

_MAX_OVERHEAD = 10
"""Caps the fixed cost of a microbatch, in `MIN_WORK` per operator and thread, so that it shrinks with that constant."""
_WORK_PER_PRODUCT = 2
"""A weight that meets an element costs a multiplication and an addition."""
_BACKWARD_WORK = 2
"""The work of a backward, in forwards: it computes the gradients of both the inputs and the weights."""
_NEARLY_ZERO = 1e-9
"""Stands in for a divisor of zero, which a `MIN_WORK` of zero gives."""

Lengths = NDArray[numpy.int64]
"""The length of each sample on each side (a group of tensors padded together), with shape (samples, sides)."""


class Cost(NamedTuple):
    """What a forward costs. Checkpoints store the fields in this order.

    Args:
        per_element: The work for each element of the batch's tensors.
        operators: The number of operators that the forward calls.
        weights: The number of weight elements that the products and convolutions read.
        is_serial: Whether the backward must run alone, so that microbatches get no second wave.
        casts_weights: Whether the forward makes 16-bit copies of the weights.
        is_convolutional: Whether convolutions have more operations than matrix products do.
        product_share: The share of ``per_element`` that is matrix products and convolutions.
    """

    per_element: float
    operators: int
    weights: int
    is_serial: bool = False
    casts_weights: bool = False
    is_convolutional: bool = False
    product_share: float = 0.0

    @classmethod
    def of(cls, counts: OperatorCounts, elements: int, *, is_serial: bool) -> Cost:
        """Return the cost of a forward with these operators, on a batch of so many elements."""
        work = max(1, PER_ELEMENT * counts.elements + counts.product_flops + counts.other_flops)
        return cls(
            per_element=work / max(1, elements),
            operators=counts.operators,
            weights=counts.weights,
            is_serial=is_serial,
            is_convolutional=counts.convolution_flops > counts.product_flops,
            product_share=(counts.product_flops + counts.convolution_flops) / work,
        )

    def computed_in(self, arithmetic: Arithmetic | None) -> Cost:
        """Return the cost with the products at the speed that this processor has in ``arithmetic``."""
        if arithmetic is None:
            return self
        speed = arithmetic.speed(is_convolutional=self.is_convolutional)
        per_element = self.per_element * (1 - self.product_share * (1 - 1 / speed))
        return self._replace(per_element=per_element, casts_weights=arithmetic.casts_weights)

    def max_microbatches(self, elements: float, threads: int) -> int:
        """Return into how many microbatches a batch can be split while each stays large."""
        work = elements * self.per_element
        min_work_per_microbatch = max(_NEARLY_ZERO, MIN_WORK * threads * self.operators)
        return int(min(MAX_MICROBATCHES, work / min_work_per_microbatch))

    def overhead(self, threads: int, *, skips: bool = False) -> float:
        """Return the fixed cost of a microbatch, in elements of the batch."""
        work_per_call = (PER_REWRITTEN if skips else PER_OPERATOR) * threads
        fixed_work = PER_WEIGHT * self.weights + work_per_call * self.operators
        max_fixed_work = _MAX_OVERHEAD * MIN_WORK * threads * self.operators
        casting_work = _CASTING * MIN_WORK * self.weights if self.casts_weights else 0
        return (min(fixed_work, max_fixed_work) + casting_work) / self.per_element


def elements_of(batch: Any) -> int:
    """Return the number of elements in a batch's tensors, which is the cost models' measure of its size.

    A batch without any matrix may be tokenized by the loss, so its texts count as padded matrices of bytes.
    """
    tensors = tensors_in(batch)
    if any(tensor.dim() > 1 for tensor in tensors):
        return sum(tensor.numel() for tensor in tensors)
    return sum(map(math.prod, shapes_in(batch)))


def wave_threads(*, is_on_gpu: bool = False) -> int:
    """Return the threads of one of two waves, by which the thresholds here are multiplied; 1 on a GPU."""
    if is_on_gpu:
        return 1
    fewest = _THREADS_LIKE_MATRIX_UNIT if processor.current().has_apple_unit else 2
    return max(fewest, torch.get_num_threads()) // 2


def is_large(work: float, threads: int) -> bool:
    """Whether a batch whose forward has this much work can gain from waves of so many threads."""
    return work >= _MIN_BATCH * MIN_WORK * threads


def most_work(parameters: int, elements: int) -> int:
    """Return the work of a forward in which every parameter meets every element of the batch."""
    return _WORK_PER_PRODUCT * parameters * elements


def is_tiny(parameters: int, elements: int, threads: int = 1) -> bool:
    """Whether a batch is too small for waves even if every parameter met every element of it."""
    return not is_large(most_work(parameters, elements), threads)


def num_joined(works: Sequence[float], sent_bytes: int, threads: int) -> int:
    """Return how many of the last microbatches must share one backward to hide the gradient's all-reduce.

    ``works`` holds the work of each microbatch's forward. ``sent_bytes`` is the size of the gradient that is sent
    during the backward.
    """
    sending_work = PER_BYTE * sent_bytes * threads
    backward_works = _BACKWARD_WORK * numpy.cumsum(works[::-1])  # of the last one, the last two, and so on
    num_too_short = int((backward_works < sending_work).sum())
    return min(len(works), num_too_short + 1)


def group(lengths: Lengths, count: int, min_rows: int) -> list[list[int]]:
    """Sort the samples by length and cut them into ``count`` groups of about equal padded size, or as many as fit."""
    groupings = list(_groupings(lengths, _feasible_count(lengths, count, min_rows), min_rows))
    groups, _ = groupings[-1]
    return groups


def _time_of(tokens: float, count: int, overhead: float, *, overlaps: bool) -> float:
    """Predict the time of so many tokens in ``count`` microbatches, in tokens."""
    time = tokens + count * overhead
    return time * (1 + _ONE_WAVE / count) if overlaps else time


def best_groups(
    lengths: Lengths, max_count: int, min_rows: int, overhead: float, *, overlaps: bool, padding: float = 1.0
) -> list[list[int]]:
    """Return the best grouping, given the ``overhead`` of each group in tokens and whether two waves can overlap.

    ``padding`` is the cost of a token of padding, relative to a real one.
    """
    options = []
    for groups, tokens in _groupings(lengths, _feasible_count(lengths, max_count, min_rows), min_rows, padding):
        count = len(groups)
        if overlaps and count > 1 and count % 2 == 1:
            continue  # an odd number leaves one wave more work
        options.append((groups, _time_of(tokens, count, overhead, overlaps=overlaps)))

    computes_padding = padding == 1
    if overlaps and computes_padding and len(options) > 2:
        # The first two options are the whole batch and its halves, which two waves hold at the same time.
        options[:2] = [(groups, _HALVES_PENALTY * time) for groups, time in options[:2]]

    fastest = min(time for _, time in options)
    *_, most = (groups for groups, time in options if time <= _FOR_MEMORY * fastest)
    return largest_first(lengths, most, padding) if overlaps else most


def _sizes_of(lengths: Lengths, groups: list[list[int]], padding: float) -> list[float]:
    """Return the tokens of each group, where a token of padding counts as ``padding``."""
    return [padding * len(rows) * lengths[rows].max(0).sum() + (1 - padding) * lengths[rows].sum() for rows in groups]


def largest_first(lengths: Lengths, groups: list[list[int]], padding: float = 1.0) -> list[list[int]]:
    """Order groups by padded size. Neighbours then wait least for each other, and the lone last backward is short."""
    return [groups[index] for index in numpy.argsort(-numpy.array(_sizes_of(lengths, groups, padding)), kind="stable")]


def _feasible_count(lengths: Lengths, count: int, min_rows: int) -> int:
    """Lower a number of groups until each can have ``min_rows`` samples, but not below one."""
    return max(1, min(count, len(lengths) // min_rows))


def _groupings(
    lengths: Lengths, max_count: int, min_rows: int, padding: float = 1.0
) -> Iterator[tuple[list[list[int]], float]]:
    """Yield the best grouping for each count from one up, with its number of padded tokens.

    Dynamic programming minimizes the sum of squared sizes, which asks both for little padding and for equal groups.
    """
    order = numpy.argsort(-lengths.sum(1), kind="stable")  # the longest sample first
    num_runs = max(_MAX_CUTS, 2 * max_count)  # more runs than groups, to leave the search a choice
    cuts = numpy.unique(numpy.linspace(0, len(order), num_runs + 1).round().astype(int))  # where a group may begin
    sizes = _group_sizes(lengths[order], cuts, min_rows, padding)

    # ``best[end]`` is the least sum of squares with which the groups so far cover the samples before that cut.
    best = numpy.where(cuts == 0, 0.0, numpy.inf)
    best_starts = []  # for each number of groups and each end, the cut at which the last group starts
    for _ in range(max_count):
        totals = best[:, None] + sizes**2
        best = totals.min(0)
        best_starts.append(totals.argmin(0))
        if best[-1] == numpy.inf:  # so many groups cannot all have enough rows
            return
        boundaries = [len(cuts) - 1]
        for starts in reversed(best_starts):
            boundaries.insert(0, int(starts[boundaries[0]]))
        groups = [sorted(order[cuts[start] : cuts[end]].tolist()) for start, end in pairwise(boundaries)]
        tokens = float(sum(sizes[start, end] for start, end in pairwise(boundaries)))
        yield groups, tokens


def _group_sizes(
    sorted_lengths: Lengths, cuts: NDArray[numpy.int64], min_rows: int, padding: float
) -> NDArray[numpy.float64]:
    """Return at ``[start, end]`` the size of the group between two cuts, in tokens; infinite with too few rows."""
    min_rows = min(min_rows, len(sorted_lengths))
    run_widths = numpy.maximum.reduceat(sorted_lengths, cuts[:-1])  # on each side, between neighbouring cuts
    tokens_before_cut = numpy.concatenate([[0], sorted_lengths.sum(1).cumsum()])[cuts]
    sizes = numpy.full((len(cuts), len(cuts)), numpy.inf)
    for start in range(len(cuts) - 1):
        # Each of these has an entry for every later cut.
        num_rows = cuts[start + 1 :] - cuts[start]
        padded_tokens = num_rows * numpy.maximum.accumulate(run_widths[start:]).sum(1)
        real_tokens = tokens_before_cut[start + 1 :] - tokens_before_cut[start]
        size = padding * padded_tokens + (1 - padding) * real_tokens
        sizes[start, start + 1 :] = numpy.where(num_rows >= min_rows, size, numpy.inf)
    return sizes
