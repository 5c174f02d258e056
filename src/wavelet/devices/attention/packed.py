"""Attention within each text of some packed rows, by torch's CUDA kernels.

Flash attention takes the rows as they are. Where it cannot run, as in float32, the texts are padded to a common bound
for torch's usual attention. Neither depends on the host's knowledge of the lengths, so both can be captured in a graph.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy
import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.cuda_graphs import flash_attention
from wavelet.devices.attention.texts import Texts

RANDOM_NUMBERS = 2**36
"""By how much attention with dropout advances the generator's offset, whichever kernel runs. None draws more."""
_FLASH_MIN_CAPABILITY = 8, 0
_FLASH_FEATURES = range(8, 192 + 1, 8)
"""The sizes of a head for which flash attention has a backward on every GPU. Some also take up to 256."""
_FLASH_MIN_BOUND = 256
"""A loose bound costs flash attention only thread blocks that end at once, and lets more batches share a graph."""
_MIN_PADDED_BOUND = 16
_TEXTS_MULTIPLE = 4
"""Empty texts round their number up, since it varies if a sample holds several."""
_MAX_SPARE_SHARE = 8
"""One in so many rows may be spare, or a few dozen, without changing the number of sequences."""


class Pattern(NamedTuple):
    """What a graph freezes of some `Texts`, whose attributes these are."""

    before: int | None
    after: int | None
    has_gaps: bool
    uses_flash: bool


class Layout(NamedTuple):
    """Some `Texts` as `attend` takes them.

    Args:
        starts: The first row of each sequence, and then the end of the last. Many batches have the same number.
        offsets: The integers below a bound on the length of a sequence. A compiler can keep that size symbolic.
        pattern: Which keys of its text a query reads.
    """

    starts: Tensor
    offsets: Tensor
    pattern: Pattern

    @classmethod
    def of(cls, texts: Texts, num_rows: int, device: torch.device, *, uses_flash: bool) -> Layout | None:
        """Lay out texts that are followed by spare rows up to ``num_rows``. None if a gap is longer than the bound."""
        bound = _flash_bound(texts.length) if uses_flash else _padded_bound(texts.length)
        num_texts, end = len(texts.starts) // 2, int(texts.starts[-1])
        starts = numpy.pad(texts.starts, (0, 2 * (-num_texts % _TEXTS_MULTIPLE)), "edge")
        if uses_flash:  # it leaves the results of a row uninitialized unless that belongs to a sequence
            if numpy.diff(starts).max() > bound:
                return None
            num_spare_sequences = max(num_rows // _MAX_SPARE_SHARE, num_rows - end) // bound + 2
            # A last gap follows the texts. The spare rows are gaps too, between empty texts.
            spare_ends = (end + bound * numpy.arange(1, num_spare_sequences + 1)).clip(max=num_rows)
            starts = numpy.append(starts, spare_ends.repeat(2))
        on_device = torch.from_numpy(starts.astype(numpy.int32)).to(device, non_blocking=True)
        pattern = Pattern(texts.before, texts.after, texts.has_gaps, uses_flash)
        return cls(on_device, torch.arange(bound, device=device), pattern)


def _power_of_two_from(count: int) -> int:
    return 1 << (count - 1).bit_length()


def _flash_bound(length: int) -> int:
    return max(_FLASH_MIN_BOUND, _power_of_two_from(length))


def _padded_bound(length: int) -> int:
    """Round up to 16, 24, 32, 48, 64 and so on, since here the work grows with the square of the bound."""
    power = max(_MIN_PADDED_BOUND, _power_of_two_from(length))
    three_quarters = power * 3 // 4
    return three_quarters if _MIN_PADDED_BOUND < three_quarters >= length else power


def dtype_of_attention(query: Tensor) -> torch.dtype:
    """Return the dtype in which torch attends here."""
    device_type = query.device.type
    is_cast = torch.is_autocast_enabled(device_type) and query.dtype != torch.float64
    return torch.get_autocast_dtype(device_type) if is_cast else query.dtype


def can_use_flash(device: torch.device, dtype: torch.dtype, num_features: int) -> bool:
    """Whether flash attention takes heads of this dtype and size, and the user has not turned it off."""
    if device.type != "cuda" or dtype not in (torch.float16, torch.bfloat16) or num_features not in _FLASH_FEATURES:
        return False
    is_allowed = torch.backends.cuda.is_flash_attention_available() and torch.backends.cuda.flash_sdp_enabled()
    return is_allowed and torch.cuda.get_device_capability(device) >= _FLASH_MIN_CAPABILITY


def attend(heads: Sequence[Tensor], layout: Layout, dropout_p: float, scale: float | None) -> Tensor:
    """Attend on a query, a key and a value of shape (rows, heads, features).

    A row in a gap gets zeros, as a query does that reads no key. A spare row gets finite values.
    """
    starts, offsets, pattern = layout
    dtype = dtype_of_attention(heads[0])
    query, key, value = (rows.to(dtype) for rows in heads)
    if not pattern.uses_flash:
        return _attend_padded(query, key, value, layout, dropout_p, scale)
    query, key, value = (rows if rows.stride(2) == 1 else rows.contiguous() for rows in (query, key, value))
    sides = {"before": pattern.before, "after": pattern.after}
    output = flash_attention(query, key, value, starts, offsets.size(0), dropout_p=dropout_p, scale=scale, **sides)
    return output * is_in_text(starts, query.size(0))[:, None, None] if pattern.has_gaps else output


def is_in_text(starts: Tensor, num_rows: int) -> Tensor:
    """Return for each row whether it belongs to a text."""
    return _sequence_of_rows(starts, num_rows) % 2 == 1


def _sequence_of_rows(starts: Tensor, num_rows: int) -> Tensor:
    rows = torch.arange(num_rows, dtype=starts.dtype, device=starts.device)
    return torch.searchsorted(starts, rows, right=True) - 1


def _attend_padded(
    query: Tensor, key: Tensor, value: Tensor, layout: Layout, dropout_p: float, scale: float | None
) -> Tensor:
    starts, offsets, pattern = layout
    num_rows, bound = query.size(0), offsets.size(0)
    firsts, ends = starts[1::2, None], starts[2::2, None]
    # The padding repeats other rows, and not all the same one, whose gradient would be summed by a single thread.
    rows = ((firsts + offsets) % num_rows).flatten()
    group_size = query.size(1) // key.size(1)
    if group_size > 1:
        key, value = (heads.repeat_interleave(group_size, 1) for heads in (key, value))
    padded = [heads.index_select(0, rows).unflatten(0, (-1, bound)).transpose(1, 2) for heads in (query, key, value)]

    distance = offsets - offsets[:, None]  # from each query to each key
    visible = (offsets < ends - firsts)[:, None, None, :]
    if pattern.before is not None:
        visible = visible & (distance >= -pattern.before)
    if pattern.after is not None:
        visible = visible & (distance <= pattern.after)
    visible = visible | (distance == 0)  # a query that reads no key may give NaN
    output = F.scaled_dot_product_attention(padded[0], padded[1], padded[2], visible, dropout_p, scale=scale)
    output = output.transpose(1, 2).flatten(0, 1)

    sequence = _sequence_of_rows(starts, num_rows)
    in_text = sequence % 2 == 1
    own_rows = torch.arange(num_rows, device=query.device)
    places = sequence // 2 * bound + own_rows - starts[sequence]
    return output.index_select(0, places % output.size(0)) * in_text[:, None, None]
