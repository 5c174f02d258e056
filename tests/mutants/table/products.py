"""The guards of the fast product for frozen layers."""

from ..mutant import Mutant

KERNEL = "waves/skipping/products.py"
FUNCTION = "devices/products/function.py"
LEFT_TO_TORCH = "tests/waves/skipping/test_products.py::test_what_it_would_get_wrong_is_left_to_torch"
DERIVATIVES = (
    "tests/devices/test_products.py::test_the_first_and_second_derivatives_and_batches_of_gradients_are_torchs"
)

MUTANTS = [
    Mutant("products-trained-weight", KERNEL, " or weight.requires_grad", "", LEFT_TO_TORCH),
    Mutant("products-trained-bias", KERNEL, " and not bias.requires_grad", "", LEFT_TO_TORCH),
    Mutant("products-named-arguments", KERNEL, " or kwargs:", ":", LEFT_TO_TORCH),
    Mutant("products-autocast", KERNEL, ' or torch.is_autocast_enabled("cpu")', "", LEFT_TO_TORCH),
    Mutant("products-dtype", KERNEL, " and tensor.dtype == torch.float32", "", LEFT_TO_TORCH),
    Mutant("products-second-derivative", FUNCTION, " or torch.is_grad_enabled()", "", DERIVATIVES),
    Mutant("products-batched-gradients", FUNCTION, " or not is_plain_memory(left)", "", DERIVATIVES),
    Mutant(
        "products-written-weight",
        FUNCTION,
        "version_of(ctx.factor) != ctx.version",
        "False",
        "tests/devices/test_products.py::test_a_weight_that_is_written_before_the_backward_raises_as_with_torch",
    ),
]
