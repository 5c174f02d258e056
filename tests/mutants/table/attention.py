"""Mutants of the fast attention."""

from ..mutant import Mutant

ALONE = "tests/devices/test_attention.py"
IN_ENGINE = "tests/optimizations/kernels/test_attention.py"
KERNEL = "optimizations/kernels/attention.py"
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
        "attention-torchs-masks",
        KERNEL,
        "call.dropout_p and DROPOUT not in self._ledger.parts",
        "False",
        f"{IN_ENGINE}::test_without_the_fast_dropout_the_masks_are_torchs",
    ),
    Mutant(
        "attention-written-mask",
        KERNEL,
        " or known.state != state",
        "",
        f"{IN_ENGINE}::test_a_mask_that_is_written_between_two_layers_is_read_again",
    ),
    Mutant(
        "attention-freed-mask",
        KERNEL,
        " or known.mask() is not given",
        "",
        f"{IN_ENGINE}::test_a_new_mask_with_the_id_of_a_freed_one_is_read",
    ),
    Mutant(
        "attention-inference-mask",
        KERNEL,
        " or given.is_inference()",
        "",
        f"{IN_ENGINE}::test_a_mask_that_does_not_count_its_writes_is_read_each_time",
    ),
    Mutant(
        "attention-selective-checkpointing",
        KERNEL,
        "with without_dispatch_modes():",
        "if True:",
        f"{IN_ENGINE}::test_selective_checkpointing_sees_the_same_operators_twice",
    ),
    Mutant(
        "attention-bias-of-zeros",
        KERNEL,
        "if given.requires_grad:",
        "if False:",
        f"{IN_ENGINE}::test_it_runs_beside_the_other_features[learned-options5-whole skipping]",
    ),
    Mutant(
        "attention-gradient-at-padding",
        KERNEL,
        "if has_nonzero(at_padding):",
        "if False:",
        f"{IN_ENGINE}::test_a_gradient_at_a_skipped_query_repeats_the_batch",
    ),
    Mutant(
        "attention-outliers",
        KERNEL,
        "write_stand_ins(self._ledger.stand_ins,",
        "write_stand_ins(None,",
        f"{IN_ENGINE}::test_skipped_queries_are_zero_but_stand_out_in_a_check",
    ),
    Mutant(
        "attention-stand-ins-vary",
        KERNEL,
        "write_stand_ins(self._ledger.stand_ins,",
        "write_stand_ins(self._ledger.stand_ins and type(self._ledger.stand_ins).OUTLIERS,",
        f"{IN_ENGINE}::test_a_slow_average_of_its_output_is_the_plain_loops[padded]",
    ),
    Mutant(
        "attention-extremes-of-real-queries",
        "safety/checks/stand_ins.py",
        "torch.where(signs != 0, values[first_real].clone(), values, out=values)",
        "pass",
        f"{IN_ENGINE}::test_the_extremes_at_skipped_queries_are_those_of_the_real_ones",
    ),
    Mutant(
        "attention-frozen-queries",
        KERNEL,
        "layout if has_gradient else None",
        "layout",
        f"{IN_ENGINE}::test_skipped_queries_are_zero_but_stand_out_in_a_check",
    ),
    Mutant(
        "attention-budget",
        KERNEL,
        "ranges.is_exact and not is_bounded",
        "ranges.is_exact",
        f"{IN_ENGINE}::test_under_a_budget_the_memory_does_not_depend_on_the_mask",
    ),
    Mutant(
        "attention-users-function",
        "_utils/_torch/autograd.py",
        "not issubclass(function, SelfContainedFunction)",
        "False",
        f"{IN_ENGINE}::test_only_a_users_function_costs_the_second_wave",
    ),
]
