"""Mutants of the fast attention."""

from ..mutant import Mutant

ALONE = "tests/devices/test_attention.py"
RANGES = "devices/attention/problem.py"
FUNCTION = "devices/attention/function.py"
RANDOM_CASES = f"{ALONE}::test_the_error_is_at_most_twice_that_of_torch[native]"


def of_arguments(name, snippet, replacement, change):
    test = f"{ALONE}::test_what_the_kernel_would_misread_is_left_to_torch[{change}]"
    return Mutant(f"attention-{name}", FUNCTION, snippet, replacement, test)


MUTANTS = [
    Mutant("attention-holes", RANGES, "not has_holes)", "True)", RANDOM_CASES),
    Mutant("attention-bias", RANGES, " and not has_bias", "", RANDOM_CASES),
    Mutant(
        "attention-row-of-least-floats",
        RANGES,
        "hidden[is_blind] = numpy.isneginf(values[is_blind])",
        "pass",
        f"{ALONE}::test_ranges_leave_out_what_is_hidden",
    ),
    Mutant(
        "attention-second-derivatives",
        FUNCTION,
        "torch.is_grad_enabled() or ",
        "",
        f"{ALONE}::test_second_derivatives[native]",
    ),
    Mutant(
        "attention-gradient-without-memory",
        FUNCTION,
        " or not is_plain_memory(output_gradient)",
        "",
        f"{ALONE}::test_gradients_without_memory_of_their_own[native]",
    ),
    Mutant(
        "attention-forward-mode",
        FUNCTION,
        "forward_ad.unpack_dual(tensor).tangent is None",
        "True",
        f"{ALONE}::test_forward_mode_derivatives_are_left_to_torch",
    ),
    of_arguments("shapes", "arguments._has_usual_shapes() and ", "", "fewer values"),
    of_arguments("mask", "arguments._has_usual_mask() and ", "", "short mask"),
    of_arguments("options", " and arguments._has_usual_options()", "", "float64"),
    of_arguments("memory", "not is_plain_memory(tensor) or ", "", "negated view"),
    Mutant(
        "attention-users-function",
        "_utils/_torch/autograd.py",
        "not issubclass(function, SelfContainedFunction)",
        "False",
        "tests/tape/kernels/test_products.py::test_only_a_users_function_costs_the_second_wave",
    ),
]
