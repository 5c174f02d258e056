"""The products of terms on AMX, and the guards of that kernel."""

from ..mutant import Mutant

SOURCE = "devices/products/split_products.cpp"
TERMS = "devices/products/terms.hpp"
BINDING = "devices/products/split.py"

OF_KERNEL = "tests/devices/test_split_products.py"
FORWARD_ERROR = f"{OF_KERNEL}::test_the_error_on_random_matrices[model-forward]"
BACKWARD_ERROR = f"{OF_KERNEL}::test_the_error_on_random_matrices[model-backward]"
HUGE = f"{OF_KERNEL}::test_a_value_that_is_huge_or_not_finite_leaves_the_call_to_torch[model]"
ANY_PLACE = f"{OF_KERNEL}::test_a_bad_value_is_found_at_any_place[model]"
TINY = f"{OF_KERNEL}::test_tiny_factors_and_tiny_products_are_left_to_torch[model]"
TINY_TOKEN = f"{OF_KERNEL}::test_a_tiny_token_leaves_only_a_forward_to_torch[model]"
ZEROS = f"{OF_KERNEL}::test_zeros_and_dead_features_keep_the_kernel[model-forward]"


def dropping(name, line, test):
    """Drop the one product of a line, by restoring the sums after it. The term that it loads stays in its tiles."""
    restore = " ".join(f"before.store<{tile}>(sums, 64); tiles.load<{tile}>(sums);" for tile in range(4))
    replacement = f"{{ Tiles before = tiles; float sums[kTileWords]; {line}\n{restore} }}"
    return Mutant(f"amx-drops-{name}", SOURCE, line, replacement, test)


PRECISION = "tests/tape/kernels/test_split_products.py::test_convolutions_do_not_follow_the_precision_of_products"

MUTANTS = [
    dropping("left-2-right-0", "add_with_left(tiles, left, 2);", FORWARD_ERROR),
    dropping("left-1-right-1", "add_with_right(tiles, right, 1);  // left 1 x right 1", FORWARD_ERROR),
    dropping("left-0-right-2", "add_with_right(tiles, right, 2);", FORWARD_ERROR),
    dropping("in-a-backward", "add_with_right(tiles, right, 1);  // left 0 x right 1", BACKWARD_ERROR),
    Mutant(
        "amx-two-terms-in-a-forward",
        BINDING,
        "_Call(is_backward=is_backward)",
        "_Call(is_backward=True)",
        FORWARD_ERROR,
    ),
    Mutant(
        "amx-runs-follow-the-tokens",
        SOURCE,
        "even_length(num_steps, kMaxRunWords / kStepWords)",
        "even_length(num_steps, kMaxRunWords / kStepWords / (call.rows > 500 ? 2 : 1))",
        f"{OF_KERNEL}::test_a_token_has_the_same_bits_in_any_batch_and_layout_and_on_any_threads[model-forward]",
    ),
    Mutant("amx-huge", SOURCE, ">= kHuge) return false;", ">= kHuge) {}", HUGE),
    Mutant("amx-negative-peaks", TERMS, "Integers(values) & INT32_MAX", "Integers(values)", HUGE),
    Mutant("amx-peaks-of-second-halves", TERMS, "magnitudes(second[index])", "Integers{}", ANY_PLACE),
    Mutant("amx-spoils-the-total", SOURCE, "if (call->addend == call->result &&", "if (false &&", HUGE),
    Mutant("amx-refused-total", BINDING, "total.addmm_(left, right)", "pass", HUGE),
    Mutant("amx-refused-result", BINDING, "None if call.is_refused else result", "result", HUGE),
    Mutant("amx-tiny-left", SOURCE, "{left, right, product}", "{right, product}", TINY),
    Mutant("amx-tiny-right", SOURCE, "{left, right, product}", "{left, product}", TINY),
    Mutant("amx-tiny-products", SOURCE, "{left, right, product}", "{left, right}", TINY),
    Mutant("amx-tiny-token", SOURCE, ": peaks.left.of_faintest_row", ": peaks.left.overall", TINY_TOKEN),
    Mutant("amx-rows-of-zeros", TERMS, "if (peak != 0) ", "", ZEROS),
    Mutant(
        "amx-total-has-a-new-version",
        BINDING,
        "increment_version(total)",
        "pass",
        f"{OF_KERNEL}::test_adding_to_a_total_counts_as_a_write[model]",
    ),
    Mutant(
        "amx-convolutions-follow-the-precision",
        "devices/convolutional/algorithms.py",
        'return processor.current().rounding_of_float32("matmul") is not None',
        "return False",
        f"{PRECISION}[1x1-without tiles]",
    ),
    Mutant(
        "amx-refused-convolutions-follow-the-precision",
        "devices/convolutional/algorithms.py",
        "if _torch_rounds_products():",
        "if False:",
        f"{PRECISION}[3x3-refused weight]",
    ),
]
