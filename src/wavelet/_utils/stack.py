"""Avoids a slowdown of CPython in code that enters and leaves functions many thousands of times.

CPython keeps its frames in chunks of 16 KiB, and frees a chunk as soon as its first frame returns. If the
layers of a model happen to run at the end of a chunk, each operator maps and unmaps memory. That has cost up to a
quarter of a step's host time, depending on nothing but the depth of the caller.
"""

from collections.abc import Callable
from typing import Any

_FRAME_WORDS = 2**14
"""A frame of this size gets a chunk of twice the size. Its free half holds several hundred ordinary frames."""


def call_with_room[Result](function: Callable[..., Result], /, *args: Any) -> Result:
    """Call a function, whose frames then lie in one large chunk."""
    return function(*args)


call_with_room.__code__ = call_with_room.__code__.replace(co_stacksize=_FRAME_WORDS)
