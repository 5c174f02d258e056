"""Decides which examples a run holds out for validation, if it has no validation data. It does not import torch."""

import json
import random
import zlib
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from wavelet.jobs.data.examples import Examples

_MAX_HELD_OUT = 1000


def split_indexes(
    examples: Examples, usable: Collection[int] | None = None, *, groups_copies: bool
) -> tuple[list[int], list[int]]:
    """Return the indexes of the examples as ``(validation, training)``. They do not depend on the job's seed.

    Args:
        usable: The indexes of the examples that are not lost to truncation, by default all.
        groups_copies: Whether examples with the same input stay on one side, and the split ignores truncation.
            Otherwise the usable examples are split one by one, as in the releases up to 0.7.0. Both ways agree if
            there are no copies and nothing is lost.
    """
    indexes = range(len(examples.texts))
    usable = indexes if usable is None else usable
    if not groups_copies:
        shuffled, count = _shuffled(sorted(usable)), _num_held_out(len(usable))
        return shuffled[:count], shuffled[count:]

    inputs, shuffled = checksums_of_inputs(examples), _shuffled(indexes)
    num_copies = Counter(inputs)
    held_out, room = set(), _num_held_out(len(indexes))
    for checksum in dict.fromkeys(inputs[index] for index in shuffled):
        if num_copies[checksum] <= room:
            held_out.add(checksum)
            room -= num_copies[checksum]
    validation = [index for index in shuffled if index in usable and inputs[index] in held_out]
    training = [index for index in shuffled if index in usable and inputs[index] not in held_out]
    return validation, training


def checksums_of_inputs(examples: Examples) -> list[int]:
    """Return a checksum of each example's text, pair, chat or image. Labels are not part of it."""
    parts: list[Any] = [part for part in (examples.checksums or examples.texts, examples.pairs, examples.chats) if part]
    return [zlib.crc32(json.dumps(inputs).encode()) for inputs in zip(*parts, strict=True)]


def _num_held_out(num_examples: int) -> int:
    return min(num_examples // 10, _MAX_HELD_OUT)


def _shuffled(indexes: Sequence[int]) -> list[int]:
    shuffled = list(indexes)
    random.Random(0).shuffle(shuffled)
    return shuffled
