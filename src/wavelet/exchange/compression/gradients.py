"""Compresses gradient buckets, to 16 bits with error feedback or to small integers for predicted updates."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from wavelet.exchange.buckets import Bucket, BucketLayout


class Compression:
    """The base class of gradient compression, which sends each bucket unchanged.

    A bucket is a group of gradients that are all-reduced as one tensor. In the methods, ``flat`` is that tensor,
    ``bucket`` is its layout, ``number`` is its index, and ``wave`` is the index of the wave that computed it.
    """

    scales = True
    """Whether gradients may be divided by a power of two before they are compressed, without changing the result."""
    collectives = 1
    """The number of collectives per bucket."""

    def first(self, wave: int, number: int, bucket: Bucket) -> Tensor | None:
        """Return the tensor to add the bucket's gradients to, such as an earlier rounding error, or None."""
        return None

    def pack(self, wave: int, number: int, bucket: Bucket, flat: Tensor) -> Tensor:
        """Return the tensor to all-reduce for bucket ``number``, whose gradients are in ``flat``."""
        return flat

    def unpack(self, flat: Tensor, sent: Tensor) -> Tensor:
        """Return the bucket's sum over the ranks in the dtype of ``flat``, given the all-reduced tensor ``sent``."""
        return flat

    def resting_bytes(self, layout: BucketLayout, num_waves: int) -> int:
        """Return the maximum size of the state that is kept between exchanges."""
        return 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is kept between exchanges, without copying its tensors."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""


class Lower(Compression):
    """Sends bf16 or fp16 with error feedback: the rounding error is added to the wave's next gradient.

    The results match torch's ``bf16_compress_hook`` and ``fp16_compress_hook``, which divide by the number of ranks
    before they sum. Error feedback: Seide et al., Interspeech 2014; Karimireddy et al., ICML 2019.
    """

    def __init__(self, dtype: torch.dtype, num_ranks: int) -> None:
        self._dtype = dtype
        self.scales = dtype == torch.bfloat16  # fp16 loses small gradients
        # bf16 cannot overflow and dividing by a power of two is exact, so then skip both the division and its reversal.
        self._divisor = 1 if dtype == torch.bfloat16 and num_ranks & (num_ranks - 1) == 0 else num_ranks
        self._errors: dict[str, tuple[str, Tensor]] = {}  # maps "wave bucket" to (bucket checksum, rounding error)

    def first(self, wave: int, number: int, bucket: Bucket) -> Tensor | None:
        checksum, error = self._errors.get(f"{wave} {number}", ("", None))
        # State version 3 had no checksums, and kept only the current buckets' errors.
        if error is not None and not checksum:
            return error if (len(error), error.dtype) == (bucket.numel, bucket.dtype) else None
        return error if checksum == bucket.checksum else None

    def pack(self, wave: int, number: int, bucket: Bucket, flat: Tensor) -> Tensor:
        if flat.dtype.itemsize <= self._dtype.itemsize:
            return flat
        sent = flat.to(self._dtype)
        flat -= sent  # flat now holds the rounding error, to which the wave's next gradients are added
        # An infinite gradient, or one too large for fp16, must not poison later ones. A GPU always cleans the error,
        # because testing it first would stall the host.
        if not flat.is_cpu or not bool(flat.sum().isfinite()):
            torch.nan_to_num_(flat, nan=0.0, posinf=0.0, neginf=0.0)
        self._errors[f"{wave} {number}"] = bucket.checksum, flat
        return sent.div_(self._divisor) if self._divisor > 1 else sent

    def unpack(self, flat: Tensor, sent: Tensor) -> Tensor:
        if sent is flat:
            return flat
        total = sent.to(flat.dtype)
        return total.mul_(self._divisor) if self._divisor > 1 else total

    def resting_bytes(self, layout: BucketLayout, num_waves: int) -> int:
        wide = [bucket for bucket in layout.buckets if bucket.dtype.itemsize > self._dtype.itemsize]
        return num_waves * sum(bucket.nbytes for bucket in wide)

    def state_dict(self) -> dict[str, Any]:
        return {f"{place} {checksum}": error for place, (checksum, error) in self._errors.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        named = (key.split() for key in state)
        self._errors = {
            f"{wave} {number}": ("".join(checksum), error)
            for (wave, number, *checksum), error in zip(named, state.values(), strict=True)
        }


CHUNK = 256
"""The number of elements that share one quantization scale."""
FEW, MANY = 4, 16
"""The largest world sizes for which 4 bits and 8 bits leave enough quantization levels per rank."""


class Coarse:
    """Quantizes gradients to integers whose sum over the ranks cannot overflow.

    An element takes 4 bits for up to `FEW` ranks, 8 bits for up to `MANY`, and a float16 beyond that.

    In each chunk, the sum of the ranks' largest magnitudes bounds the sum of any element. That range is divided into
    equal steps.

    Args:
        num_ranks: The number of ranks whose gradients are summed.
    """

    def __init__(self, num_ranks: int) -> None:
        self._uses_4_bits = num_ranks <= FEW
        self._dtype = torch.int8 if num_ranks <= MANY else torch.float16
        largest = 7 if self._uses_4_bits else 127 if num_ranks <= MANY else 2048
        self._steps = largest - -(-num_ranks // 2)  # each rank's rounding may add half a step

    def largest(self, flat: Tensor) -> Tensor:
        """Return the largest magnitude in each chunk of this rank's ``flat``."""
        return torch.cat([torch.maximum(rows.amax(1), -rows.amin(1)) for rows in _chunks(flat)]).float()

    def pack(self, flat: Tensor, largest: Tensor) -> Tensor:
        """Return the quantized tensor to all-reduce, given the sum of `largest` over the ranks."""
        parts = _chunks(flat)
        steps = (self._steps / largest.clamp(min=1e-30))[:, None].split([len(rows) for rows in parts])
        numbers = torch.cat([(rows * scale).round_().to(self._dtype) for rows, scale in zip(parts, steps, strict=True)])
        if not self._uses_4_bits:
            return numbers
        high, low = numbers.chunk(2, 1)
        return high * 16 + low

    def unpack(self, flat: Tensor, sent: Tensor, largest: Tensor) -> None:
        """Dequantize the sum ``sent`` into ``flat``. A chunk is non-finite if it was non-finite on any rank."""
        if self._uses_4_bits:
            low = (sent + 8 & 15) - 8
            sent = torch.cat([sent - low >> 4, low], 1)
        step, num_full = (largest / self._steps)[:, None], len(flat) // CHUNK
        torch.mul(sent[:num_full], step[:num_full], out=flat[: num_full * CHUNK].view(num_full, CHUNK))
        rest = flat[num_full * CHUNK :]
        rest.copy_((sent[num_full:] * step[num_full:]).flatten()[: len(rest)])


def _chunks(flat: Tensor) -> list[Tensor]:
    """Return a view of the full chunks as rows, followed by one zero-padded row if there is a remainder."""
    num_full = len(flat) // CHUNK
    rows, rest = flat[: num_full * CHUNK].view(num_full, CHUNK), flat[num_full * CHUNK :]
    return [rows, pad(rest, (0, CHUNK - len(rest)))[None]] if len(rest) else [rows]
