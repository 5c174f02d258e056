"""The guards that follow the processor's record: tolerances, rounded numbers of rows, and resuming elsewhere."""

from ..mutant import Mutant

ROWS = "optimizations/skipping/row_counts.py"
OF_ROWS = "tests/optimizations/skipping/test_row_counts.py"
OF_SETTINGS = "tests/engine/runner/audit/test_precision_settings.py"
OF_CHOICES = "tests/engine/test_fast_arithmetic.py"

MUTANTS = [
    Mutant(
        "processor-tolerance-follows-settings",
        "safety/checks/sandbox.py",
        " or hidden_rounding(name, tensor)",
        "",
        f"{OF_SETTINGS}::test_a_setting_widens_the_tolerance_only_where_it_rounds[AMX-matmul-matmul]",
    ),
    Mutant(
        "processor-tolerance-only-where-it-rounds",
        "_utils/_torch/processor.py",
        "if self.bf16_units not in (Bf16Units.AMX, Bf16Units.ARM):",
        "if False:",
        f"{OF_SETTINGS}::test_a_setting_widens_the_tolerance_only_where_it_rounds[vectors-matmul-matmul]",
    ),
    Mutant(
        "processor-self-test-in-float64",
        "devices/convolutional/winograd.py",
        "output = unrounded_convolution(images",
        "output = torch.conv2d(images",
        f"{OF_SETTINGS}::test_the_image_kernels_pass_their_self_tests[conv]",
    ),
    Mutant(
        "processor-measured-rounding-follows-settings",
        "safety/checks/rounding.py",
        "hidden_rounding(name, result) or result.dtype",
        "result.dtype",
        f"{OF_SETTINGS}::test_an_asynchronous_rule_does_not_take_rounding_for_a_loss_that_mixes_samples",
    ),
    Mutant(
        "processor-measured-rows",
        ROWS,
        "if ledger.is_measuring else",
        "if False else",
        f"{OF_ROWS}::test_a_measurement_has_added_rows_even_if_its_own_number_is_permitted",
    ),
    Mutant(
        "processor-image-kernels-need-float32",
        "optimizations/kernels/reasons.py",
        "if is_rounded or dtype != torch.float32",
        "if dtype != torch.float32",
        f"{OF_CHOICES}::test_a_convolutional_network_in_16_bits_runs_plainly_and_gets_advice[inside the loss]",
    ),
    Mutant(
        "processor-resumed-run-decides-anew",
        "engine/runner/runner.py",
        "if _is_other_processor(findings):",
        "if False:",
        f"{OF_CHOICES}::test_a_run_that_resumes_on_another_processor_decides_anew",
    ),
    Mutant(
        "processor-resumed-budget-measures-again",
        "engine/runner/budget/planner.py",
        " or is_other_processor",
        "",
        f"{OF_CHOICES}::test_a_budget_measures_again_on_another_processor",
    ),
]
