"""Mutants of the kernels for convolutional networks."""

from ..mutant import Mutant

ALGORITHMS = "devices/convolutional/algorithms.py"
KERNEL_TESTS = "tests/devices/test_convolutional.py"

MUTANTS = [
    Mutant(
        "images-designed-filters",
        ALGORITHMS,
        " and not _is_designed(weight)",
        "",
        f"{KERNEL_TESTS}::test_filters_that_are_masked_or_count_pixels_get_an_exact_sum",
    ),
]
