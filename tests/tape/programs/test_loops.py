"""A sample of the generated loops."""

from collections import Counter

from tests.emulated_cuda.worker import on_each_gpu

from . import loops
from .pairs import PACKED


@on_each_gpu
def test_random_loops_have_the_plain_loops_results():
    ways = sum(map(loops.run, range(8)), Counter())
    assert ways[PACKED] > ways.total() / 3, ways
