"""Fingerprints of tensors' bytes, to find weights that were written; ``.data`` writes move no version counter."""

import ctypes
import zlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.copy_on_write import address_of
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.shards import local

_COLUMNS = 1024


@torch.no_grad()
def fingerprints(tensors: Sequence[Tensor]) -> list[int]:
    """Return a hash of each tensor, which changes when an element changes or two elements are swapped.

    On the CPU the hash is a checksum of the bytes. On a GPU it is a weighted sum, and the host waits only once.

    Args:
        tensors: Strided tensors, all on the same device.
    """
    flats = [_flat(tensor) for tensor in tensors]
    if flats and not flats[0].is_cpu:
        return weighted_sums(flats)
    return [zlib.crc32(_bytes_of(flat)) for flat in flats]


def _bytes_of(flat: Tensor) -> Any:
    """An array would mark a weight's memory as lent to NumPy for good, which rules out lazy clones and overlaps."""
    if is_plain_memory(flat):
        return (ctypes.c_char * flat.nbytes).from_address(address_of(flat))
    return flat.view(torch.uint8).numpy().data


def weighted_sums(flats: Sequence[Tensor]) -> list[int]:
    """Hash each flat tensor as a table of 1,024 integer columns, by position-weighted row and column sums (mod 2⁶⁴).

    This takes two kernel launches for each large tensor, and a few for all small tensors together.
    """
    # Do not view the data as 64-bit integers, since two changed top bits would cancel modulo 2⁶⁴.
    integers = [flat.view({1: torch.uint8, 2: torch.int16}.get(flat.element_size(), torch.int32)) for flat in flats]
    rows = [len(numbers) // _COLUMNS for numbers in integers]
    rests = [numbers[_COLUMNS * count :].view(torch.uint8) for numbers, count in zip(integers, rows, strict=True)]
    bytes_left = torch.cat(rests).long().split([len(rest) for rest in rests])
    sums: list[Tensor] = []
    ends = [0]
    for numbers, count, rest in zip(integers, rows, bytes_left, strict=True):
        table = numbers[: _COLUMNS * count].view(-1, _COLUMNS)
        parts = [table.sum(0, dtype=torch.int64), table.sum(1, dtype=torch.int64), rest] if count else [rest]
        sums += parts
        ends.append(ends[-1] + sum(map(len, parts)))
    row = torch.cat(sums)
    places = torch.arange(1, 2 * len(row), 2, device=row.device) * 0x1E3779B97F4A7C15
    weights = (places ^ (places >> 32)) * 0x3F58476D1CE4E5B9  # with plain positions, two swaps could cancel
    totals = torch.cat([row.new_zeros(1), (row * weights).cumsum(0)])
    return totals[torch.tensor(ends).to(row.device)].diff().tolist()


def _flat(tensor: Tensor) -> Tensor:
    flat = local(tensor).detach().resolve_conj().resolve_neg().contiguous().reshape(-1)
    return torch.view_as_real(flat).reshape(-1) if flat.is_complex() else flat
