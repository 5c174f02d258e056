"""The guards of the fast product."""

from ..mutant import Mutant

FUNCTION = "devices/products/function.py"
DERIVATIVES = (
    "tests/devices/test_products.py::test_the_first_and_second_derivatives_and_batches_of_gradients_are_torchs"
)

MUTANTS = [
    Mutant(
        "products-widened-shares-only-equal-copies",
        "devices/products/calls.py",
        " and torch.equal(earlier, rounded)",
        "",
        "tests/tape/kernels/test_widened_products.py::test_a_layer_in_a_loop_keeps_one_copy_of_its_weight_until_that_changes",
    ),
    Mutant(
        "products-widened-saves-a-view",
        "devices/products/calls.py",
        "weight.view_as(weight) if call.transposes else weight",
        "weight",
        "tests/tape/kernels/test_widened_products.py::test_a_weight_in_16_bits_that_is_assigned_later_gives_torchs_gradient",
    ),
    Mutant(
        "products-no-gradient",
        FUNCTION,
        "set_materialize_grads(False)",
        "set_materialize_grads(True)",
        "tests/devices/test_products.py::test_a_layer_that_gets_no_gradient_passes_none_on",
    ),
    Mutant("products-second-derivative-by-weight", FUNCTION, "factor = ctx.weight", "pass", DERIVATIVES),
    Mutant(
        "products-named-arguments",
        "devices/products/calls.py",
        "if kwargs or (",
        "if (",
        "tests/tape/kernels/test_products.py::test_what_the_kernel_would_get_wrong_is_left_to_torch",
    ),
    Mutant(
        "products-factors",
        "devices/products/calls.py",
        "len(args) != 3",
        "False",
        "tests/tape/kernels/test_products.py::test_what_the_kernel_would_get_wrong_is_left_to_torch",
    ),
    Mutant("products-second-derivative", FUNCTION, " and not torch.is_grad_enabled()", "", DERIVATIVES),
    Mutant("products-batched-gradients", FUNCTION, "is_plain_memory(matrix) and ", "", DERIVATIVES),
    Mutant(
        "products-written-weight",
        FUNCTION,
        "version_of(ctx.factor) != ctx.version",
        "False",
        "tests/devices/test_products.py::test_a_weight_that_is_written_before_the_backward_raises_as_with_torch",
    ),
]
