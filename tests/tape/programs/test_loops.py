"""A sample of the generated loops."""

from collections import Counter

from tests.emulated_cuda.worker import on_each_gpu

from . import loops
from .pairs import CPU, PACKED


@on_each_gpu
def test_random_loops_have_the_plain_loops_results():
    ways = sum(map(loops.run, range(8)), Counter())
    assert ways[PACKED] > ways.total() / 3, ways


def test_random_loops_on_a_cpu_do_too():
    ways = sum((loops.run(seed, CPU) for seed in range(8)), Counter())
    assert ways["packed"] > ways.total() / 8, ways
