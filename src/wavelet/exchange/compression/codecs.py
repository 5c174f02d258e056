"""Compresses the change of the weights since the last synchronization, by quantization or sparsification.

Each rank sends its own bytes to all others, which sum them in full precision. What a codec leaves out is sent with the
next change (error feedback: Seide et al., Interspeech 2014; Karimireddy et al., ICML 2019).
"""

from abc import ABC, abstractmethod

import torch
from torch import Tensor
from torch.nn.functional import pad


class Codec(ABC):
    """Encodes a vector as bytes, whose number depends only on the vector's length."""

    @abstractmethod
    def pack(self, change: Tensor) -> Tensor:
        """Encode a vector as a uint8 tensor."""

    @abstractmethod
    def unpack(self, sent: Tensor, count: int) -> Tensor:
        """Decode the bytes from `pack` into a float32 vector of ``count`` elements."""


class Half(Codec):
    """Rounds to bfloat16, which halves the size of float32 values."""

    def pack(self, change: Tensor) -> Tensor:
        return change.bfloat16().view(torch.uint8)

    def unpack(self, sent: Tensor, count: int) -> Tensor:
        return sent.clone().view(torch.bfloat16).float()


class Whole(Codec):
    """Quantizes to integers with one scale per 256 elements, for a quarter or an eighth of the size of float32.

    Args:
        bits: The number of bits per element, 8 or 4.
    """

    CHUNK = 256

    def __init__(self, bits: int) -> None:
        self._max_level = 2 ** (bits - 1) - 1

    def pack(self, change: Tensor) -> Tensor:
        rows = _rows(change, self.CHUNK)
        scales = torch.maximum(rows.amax(1, keepdim=True), -rows.amin(1, keepdim=True)) / self._max_level
        numbers: Tensor = (rows / scales.clamp(min=1e-30)).round_().add_(self._max_level).to(torch.uint8)
        if self._max_level == 7:
            high, low = numbers.chunk(2, 1)
            numbers = high << 4 | low
        return torch.cat([scales.view(torch.uint8).flatten(), numbers.flatten()])

    def unpack(self, sent: Tensor, count: int) -> Tensor:
        num_rows = -(-count // self.CHUNK)
        scales, numbers = sent[: 4 * num_rows].clone().view(torch.float32), sent[4 * num_rows :].view(num_rows, -1)
        if self._max_level == 7:
            numbers = torch.cat([numbers >> 4, numbers & 15], 1)
        rows: Tensor = numbers.float().sub_(self._max_level).mul_(scales[:, None])
        return rows.flatten()[:count]


class Sparse(Codec):
    """Top-k sparsification that keeps the 64 largest of every 4,096 elements, for a hundredth of the size.

    As in SparseLoCo (Sarfi et al., 2025), a kept element has an index and two bits of information: its sign, and
    whether it is in the larger or the smaller half. It is decoded with the mean magnitude of its half.
    """

    CHUNK, KEPT = 4096, 64

    def pack(self, change: Tensor) -> Tensor:
        rows = _rows(change, self.CHUNK)
        places = rows.abs().topk(self.KEPT, 1).indices  # the largest first
        values = rows.gather(1, places)
        levels = values.abs().view(-1, 2, self.KEPT // 2).mean(2)
        signs = (values < 0).view(-1, self.KEPT // 8, 8) * _powers_of_2(8, change)
        parts = (levels, places.to(torch.int16), signs.sum(2).to(torch.uint8))
        return torch.cat([part.contiguous().view(torch.uint8).flatten() for part in parts])

    def unpack(self, sent: Tensor, count: int) -> Tensor:
        num_rows = -(-count // self.CHUNK)
        levels, places, signs = sent.split([8 * num_rows, 2 * self.KEPT * num_rows, self.KEPT // 8 * num_rows])
        sizes = levels.clone().view(torch.float32).view(num_rows, 2).repeat_interleave(self.KEPT // 2, 1)
        minus = (signs.view(num_rows, -1, 1) // _powers_of_2(8, sent) % 2).view(num_rows, self.KEPT)
        rows = torch.zeros(num_rows, self.CHUNK, device=sent.device)
        rows.scatter_(1, places.clone().view(torch.int16).view(num_rows, -1).long(), sizes * (1 - 2 * minus.float()))
        return rows.flatten()[:count]


class Dropping(Codec):
    """Splits the vector into chunks of 256 elements, and drops those with the smallest norms.

    DLCP (Wang et al., 2020) lets the network lose such a fraction. Here dropped chunks are sent with the next change.

    Args:
        share: The fraction of chunks to drop, in (0, 1).
    """

    CHUNK = 256

    def __init__(self, share: float) -> None:
        self._share = share

    def pack(self, change: Tensor) -> Tensor:
        rows = _rows(change, self.CHUNK)
        kept = rows.square().sum(1).topk(self._num_kept(len(rows))).indices.sort().values
        return torch.cat([kept.to(torch.int32).view(torch.uint8), rows[kept].view(torch.uint8).flatten()])

    def unpack(self, sent: Tensor, count: int) -> Tensor:
        num_rows = -(-count // self.CHUNK)
        num_kept = self._num_kept(num_rows)
        kept, values = sent[: 4 * num_kept].clone().view(torch.int32), sent[4 * num_kept :].clone().view(torch.float32)
        rows = torch.zeros(num_rows, self.CHUNK, device=sent.device)
        rows[kept.long()] = values.view(num_kept, self.CHUNK)
        return rows.flatten()[:count]

    def _num_kept(self, num_rows: int) -> int:
        return num_rows - int(self._share * num_rows)


def codec_of(compress: str | float | None) -> Codec | None:
    """Return the codec for a name or for a fraction of chunks to drop, or None for no compression.

    Raises:
        ValueError: ``compress`` names no codec.
    """
    if isinstance(compress, float) and 0 < compress < 1:
        return Dropping(compress)
    if compress is None or (compress == 0 and not isinstance(compress, bool)):
        return None
    known: dict[object, Codec] = {"bf16": Half(), "int8": Whole(8), "int4": Whole(4), "sparse": Sparse()}
    if compress not in known:
        names = ", ".join(map(repr, known))
        raise ValueError(f"compress={compress!r} is not known: use None, {names}, or a drop rate such as 0.5.")
    return known[compress]


def _rows(change: Tensor, length: int) -> Tensor:
    """Reshape a vector into float32 rows of ``length`` elements, padding the last row with zeros."""
    missing = -len(change) % length
    return (pad(change.float(), (0, missing)) if missing else change.float()).view(-1, length)


def _powers_of_2(count: int, like: Tensor) -> Tensor:
    return 2 ** torch.arange(count, device=like.device)
