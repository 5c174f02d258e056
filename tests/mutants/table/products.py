"""The guards of the fast product."""

from ..mutant import Mutant

KERNEL = "optimizations/kernels/products.py"
CALLS = "devices/products/calls.py"
FUNCTION = "devices/products/function.py"
LEFT_TO_TORCH = "tests/optimizations/kernels/test_products.py::test_what_it_would_get_wrong_is_left_to_torch"
DERIVATIVES = (
    "tests/devices/test_products.py::test_the_first_and_second_derivatives_and_batches_of_gradients_are_torchs"
)

MUTANTS = [
    Mutant(
        "products-budget",
        KERNEL,
        "if ledger.is_bounded:",
        "if False:",
        "tests/optimizations/kernels/test_products.py::test_under_a_budget_trained_layers_stay_with_torch",
    ),
    Mutant(
        "products-widened-under-budget",
        "engine/runner/loss.py",
        "may_widen=options.memory_limit is None",
        "may_widen=True",
        "tests/optimizations/kernels/test_widened_products.py::test_checks_and_audits_make_float32_copies_only_without_a_budget",
    ),
    Mutant(
        "products-widened-shares-only-equal-copies",
        CALLS,
        " and torch.equal(earlier, rounded)",
        "",
        "tests/optimizations/kernels/test_widened_products.py::test_a_layer_in_a_loop_keeps_one_copy_of_its_weight_until_that_changes",
    ),
    Mutant(
        "products-widened-saves-a-view",
        CALLS,
        "weight.view_as(weight) if call.transposes else weight",
        "weight",
        "tests/optimizations/kernels/test_widened_products.py::test_a_weight_in_16_bits_that_is_assigned_later_gives_torchs_gradient[linear]",
    ),
    Mutant(
        "products-no-gradient",
        FUNCTION,
        "set_materialize_grads(False)",
        "set_materialize_grads(True)",
        "tests/devices/test_products.py::test_a_layer_that_gets_no_gradient_passes_none_on",
    ),
    Mutant("products-second-derivative-by-weight", FUNCTION, "factor = ctx.weight", "pass", DERIVATIVES),
    Mutant("products-named-arguments", CALLS, "if kwargs or (", "if (", LEFT_TO_TORCH),
    Mutant("products-factors", CALLS, "len(args) != 3", "False", LEFT_TO_TORCH),
    Mutant("products-shapes", KERNEL, " and call.has_layer_shapes()", "", LEFT_TO_TORCH),
    Mutant("products-autocast", KERNEL, ' or torch.is_autocast_enabled("cpu")', "", LEFT_TO_TORCH),
    Mutant("products-dtype", KERNEL, " and tensor.dtype == torch.float32", "", LEFT_TO_TORCH),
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
