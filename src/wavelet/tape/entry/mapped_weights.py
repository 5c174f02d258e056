"""Moves pretrained weights out of their mapped file, since the tape would otherwise copy them in each forward."""

import ctypes
import mmap
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.addresses import has_known_address
from wavelet._utils._torch.copy_on_write import address_of, num_other_users
from wavelet._utils._torch.foreign_memory import privately_mapped_checkpoints

_PAGE_MAP = Path("/proc/self/pagemap")
_ENTRY, _IS_FILE_PAGE = numpy.dtype(numpy.uint64), 1 << 61
"""The format of that file, which has an entry for each page. A write to a private mapping clears that bit."""


def move_out_of_mapped_files(model: nn.Module) -> None:
    """Give the weights that the tape may hold memory of torch's own.

    Only a weight in a private mapping of a checkpoint is moved, and only if neither another tensor nor the program
    knows its memory. An embedding table stays unless it is tied to another layer: no lookup goes on the tape.
    """
    foreign = [
        weight
        for weight in model.parameters()
        if type(weight) is nn.Parameter
        and weight.is_cpu
        and not weight.is_sparse
        and not weight.untyped_storage().resizable()
    ]
    if not foreign or sys.platform != "linux":
        return
    layers = (module for module in model.modules() if not isinstance(module, nn.Embedding))
    operands = {id(weight) for layer in layers for weight in layer.parameters(recurse=False)}
    num_at_address = Counter(map(address_of, foreign))
    spans = privately_mapped_checkpoints(num_at_address)
    for weight in foreign:
        address = address_of(weight)
        is_in_file = any(start <= address < end for start, end in spans)
        is_shared = num_at_address[address] > 1 or num_other_users(weight) or has_known_address(weight)
        if id(weight) in operands and is_in_file and not is_shared:
            mapped = weight.data
            with torch.inference_mode(weight.is_inference()):  # a script's first call may be an evaluation
                weight.data = mapped.clone()
            _release_pages(mapped)


def _release_pages(mapped: Tensor) -> None:
    """Drop a tensor's whole pages, which would stay resident while a table keeps the file mapped.

    Linux reads a dropped page from the file again. So if one has been written, they all stay.
    """
    start = address_of(mapped)
    first_whole_page = (start + mmap.PAGESIZE - 1) // mmap.PAGESIZE
    pages = range(first_whole_page, (start + mapped.nbytes) // mmap.PAGESIZE)
    if not pages:
        return
    with suppress(OSError), _PAGE_MAP.open("rb") as page_map:  # a sandbox may hide it
        page_map.seek(pages.start * _ENTRY.itemsize)
        entries = numpy.frombuffer(page_map.read(len(pages) * _ENTRY.itemsize), _ENTRY)
        if numpy.count_nonzero(entries & _IS_FILE_PAGE) == len(pages):
            address, length = ctypes.c_void_p(pages.start * mmap.PAGESIZE), ctypes.c_size_t(len(pages) * mmap.PAGESIZE)
            ctypes.CDLL(None).madvise(address, length, mmap.MADV_DONTNEED)
