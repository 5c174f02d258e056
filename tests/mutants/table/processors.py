"""The guards that follow the processor's record: tolerances, self-tests, and resuming elsewhere."""

from ..mutant import Mutant

MUTANTS = [
    Mutant(
        "processor-tolerance-only-where-it-rounds",
        "_utils/_torch/processor.py",
        "if self.bf16_units not in (Bf16Units.AMX, Bf16Units.ARM):",
        "if False:",
        "tests/microbatches/test_precision_settings.py::test_a_setting_that_does_not_round_hides_no_weak_coupling",
    ),
    Mutant(
        "processor-self-test-in-float64",
        "devices/convolutional/winograd.py",
        "output = unrounded_convolution(images",
        "output = torch.conv2d(images",
        "tests/microbatches/test_precision_settings.py::test_the_image_kernels_pass_their_self_tests[conv]",
    ),
    Mutant(
        "processor-resumed-budget-measures-again",
        "engine/runner/budget/planner.py",
        ' or measured["processor"] != processor.current().signature()',
        "",
        "tests/engine/test_fast_arithmetic.py::test_a_budget_measures_again_on_another_processor",
    ),
]
