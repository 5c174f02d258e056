"""Warns when a loss writes to an array or a container which is too large for a `LossState` to restore.

Such data is nearly always a dataset that is only read. So only checks, audits and measurements compare it, and they
keep checksums in place of the arrays.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

import numpy
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from wavelet.safety.state import places
from wavelet.safety.state.loss_state import LossState
from wavelet.safety.state.places import Place
from wavelet.safety.state.reach import Named

_MAX_BYTES = 2**30
_MAX_ITEMS = 2**21
"""The most array bytes and container items that are compared. Each takes some tenths of a second, as an audit does."""
_WORDS_PER_BLOCK = 2**14
"""A block and its factors stay in the processor's cache."""
_FACTORS = numpy.random.PCG64(0).random_raw(_WORDS_PER_BLOCK) | numpy.uint64(1)
"""The checksum's multipliers. They are odd, so any change to one word shows, and distinct, so swapped words show."""

_reported = WeakIdKeyDictionary()
"""For each model, the names that were already warned about."""
_is_watching = ContextVar("is_watching", default=False)


@contextmanager
def reporting_writes(state: LossState, model: nn.Module) -> Iterator[None]:
    """Warn, once per name, of large data that has changed when this context ends.

    ``state`` is the snapshot of the variables that the loss reaches, and lists the data that it was unable to copy. The
    context must cover both the calls of the loss and the restoring of ``state``.
    """
    if _is_watching.get():  # the outer rehearsal will see the change, and hides the warnings of this one
        yield
        return
    reported = _reported.setdefault(model, set())
    saved = [(place, place.read()) for place in _places_beyond(state) if place.name not in reported]
    token = _is_watching.set(True)
    try:
        yield
    finally:
        _is_watching.reset(token)
        for place, before in saved:
            if place.name not in reported and not place.are_same(place.read(), before):
                reported.add(place.name)
                places.warn_of_unrestored(place.name)


def _places_beyond(state: LossState) -> Iterator[Place]:
    for name, array in _smallest(state.large_arrays, places.bytes_of, _MAX_BYTES):
        yield Place(name, partial(_checksums, array), lambda _: None, operator.eq)
    for name, container in _smallest(state.large_containers, places.length_of, _MAX_ITEMS):
        yield places.of_container(name, container)


def _smallest(values: list[Named], size_of: Callable[[Any], int], size_left: int) -> Iterator[Named]:
    for named in sorted(values, key=lambda named: size_of(named.value)):
        size_left -= size_of(named.value)
        if size_left < 0:
            return
        yield named


def _checksums(array: Any) -> list[int]:
    """Return a checksum for each block of an array of any type and strides."""
    array = numpy.asarray(array)
    items_per_block = max(1, _FACTORS.nbytes // max(1, array.itemsize))
    blocks: Any = numpy.nditer(
        array, ["external_loop", "buffered", "refs_ok", "zerosize_ok"], buffersize=items_per_block
    )
    return [_checksum(block.tobytes()) for block in blocks]


def _checksum(block: bytes) -> int:
    if len(block) > _FACTORS.nbytes:  # it is one huge record
        return hash(block)
    words = numpy.frombuffer(block.ljust(_FACTORS.nbytes, b"\0"), numpy.uint64)
    return int(words @ _FACTORS)  # which is several times as fast as a hash or a CRC
