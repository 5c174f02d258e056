"""Mutants of the sampled gradient check, of its sandbox, and of the rules that repeat it."""

from ..mutant import Mutant

CHECK = "optimizations/microbatches/check.py"
SANDBOX = "safety/checks/sandbox.py"
PROJECTION = "safety/checks/projection.py"
SPLITTER = "optimizations/microbatches/splitter.py"
ROWS = "batch/rows.py"
SAMPLES = "batch/samples.py"
DROPOUT = "safety/checks/dropout.py"
HISTORY = "safety/checks/history.py"
PROBE = "safety/checks/probe.py"

ENGINE_GUARDS = "tests/engine/runner/choosing/test_guards.py"
OUTSIDE_CODE_TESTS = "tests/optimizations/skipping/test_outside_code.py"
RECHECK_GUARDS = "tests/optimizations/microbatches/test_recheck_guards.py"
SAME_GRADIENT_TESTS = "tests/optimizations/microbatches/test_same_gradient.py"
SAMPLED_CHECK_TESTS = "tests/optimizations/microbatches/test_sampled_check.py"
SPLITTING_GUARDS = "tests/optimizations/microbatches/test_guards.py"

MUTANTS = [
    Mutant(
        "check-pairs",
        "safety/checks/arrangements.py",
        "sum(samples) in whole.pairings",
        "False",
        "tests/optimizations/microbatches/test_lucky_matches.py"
        "::test_a_search_for_pairs_that_finds_none_at_first_keeps_the_batch_whole",
    ),
    Mutant(
        "check-gradient-comparison",
        CHECK,
        "SplitError(overall, max(overall, parameter_error), name)",
        "SplitError(0.0, 0.0, name)",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-comparison-for-each-parameter",
        CHECK,
        "max(overall, parameter_error)",
        "overall",
        f"{SAMPLED_CHECK_TESTS}::test_a_small_parameter_cannot_hide_in_the_norm",
    ),
    Mutant(
        "check-loss-comparison",
        CHECK,
        "SplitError(error, error)",
        "SplitError(0.0, 0.0)",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[loss]",
    ),
    Mutant(
        "check-required-match",
        "optimizations/microbatches/matching.py",
        "self._refuse(best,",
        "(lambda *_, **__: None)(best,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-large-rounding",
        "safety/checks/rounding.py",
        "if not matches(limit):\n            raise TooMuchRounding\n        return min(measured, limit)",
        "return measured",
        "tests/safety/checks/test_rounding.py::test_rounding_in_which_a_fault_could_hide_keeps_the_batch_whole",
    ),
    Mutant(
        "check-unexplained-difference",
        "safety/checks/rounding.py",
        "_MARGIN * self.difference(result, sign=sign)",
        "_MAX_ROUNDING",
        "tests/safety/checks/test_rounding.py::test_a_coupling_of_the_same_size_keeps_the_batch_whole",
    ),
    Mutant(
        "check-mismatch",
        "optimizations/microbatches/matching.py",
        "if best.worst > tolerance:",
        "if False:",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-zero-gradient",
        CHECK,
        "has_passed_before=bool(evidence.weightings)",
        "has_passed_before=True",
        f"{SPLITTING_GUARDS}::test_a_check_without_a_gradient_allows_nothing",
    ),
    Mutant(
        "probe-zero-gradient",
        PROBE,
        "raise Refused(Code.ZERO_GRADIENT, text, scope=Scope.UNTIL_",
        "Refused(Code.ZERO_GRADIENT, text, scope=Scope.UNTIL_",
        f"{SPLITTING_GUARDS}::test_a_check_without_a_gradient_allows_nothing",
    ),
    Mutant(
        "check-gradient-at-padding",
        CHECK,
        "raise Mismatch(Code.READS_PADDING, READS_PADDING)",
        "Mismatch(Code.READS_PADDING, READS_PADDING)",
        f"{SPLITTING_GUARDS}::test_a_faint_gradient_at_the_padding_stops_the_trimming_at_the_first_check",
    ),
    Mutant(
        "check-faint-term-on-ranks",
        CHECK,
        'raise Mismatch(Code.READS_PADDING, "a term of the loss tha',
        'Mismatch(Code.READS_PADDING, "a term of the loss tha',
        f"{ENGINE_GUARDS}::test_a_gradient_that_cannot_be_corrected_keeps_the_padding_while_a_term_is_zero",
    ),
    Mutant(
        "check-term-without-targets",
        "optimizations/microbatches/matching.py",
        "raise Refused(Code.NO_TARGETS, text, scope=Scope.UNTIL_RET",
        "Refused(Code.NO_TARGETS, text, scope=Scope.UNTIL_RET",
        f"{SPLITTING_GUARDS}::test_a_term_without_targets_leaves_the_check_undecided",
    ),
    Mutant(
        "check-same-terms",
        "optimizations/microbatches/matching.py",
        "require_same_terms(whole.terms,",
        "(lambda *_, **__: None)(whole.terms,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[hidden statistic]",
    ),
    Mutant(
        "check-different-divisors",
        "optimizations/microbatches/matching.py",
        "raise Mismatch(Code.TERMS, DIFFERENT_DIVISORS)",
        "Mismatch(Code.TERMS, DIFFERENT_DIVISORS)",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[sum beside a mean]",
    ),
    Mutant(
        "check-outputs",
        "optimizations/microbatches/matching.py",
        "self._needs_outputs or evidence.sides",
        "False",
        f"{SAME_GRADIENT_TESTS}::test_an_output_that_cannot_be_merged_keeps_the_batch_whole",
    ),
    Mutant(
        "check-caught-side-effect",
        "safety/checks/sandbox.py",
        "raise Refused(*self._refusal) from None",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[caught side effect]",
    ),
    Mutant(
        "check-changed-state",
        PROBE,
        'raise Refused(Code.CHANGES_STATE, f"the forward changes {c',
        'Refused(Code.CHANGES_STATE, f"the forward changes {c',
        f"{SPLITTING_GUARDS}::test_a_forward_that_changes_the_model_gets_no_attempt_in_microbatches",
    ),
    Mutant(
        "check-python-draw",
        "optimizations/microbatches/check_runs.py",
        'raise Refused(Code.RANDOM_NUMBERS, "the loss draws random ',
        'Refused(Code.RANDOM_NUMBERS, "the loss draws random ',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[Python draw]",
    ),
    Mutant(
        "check-earlier-graph",
        PROBE,
        'raise Refused(Code.EARLIER_GRAPH, "the loss uses a tensor ',
        'Refused(Code.EARLIER_GRAPH, "the loss uses a tensor ',
        f"{SPLITTING_GUARDS}::test_the_check_does_not_use_up_a_graph_from_before_the_call",
    ),
    Mutant(
        "check-nonlinear-loss",
        "optimizations/microbatches/check_runs.py",
        "raise Refused(Code.TERMS, text)",
        "Refused(Code.TERMS, text)",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[function of a mean]",
    ),
    Mutant(
        "check-draw-in-backward",
        "optimizations/microbatches/check_runs.py",
        'raise Refused(Code.RANDOM_NUMBERS, "the backward draws ran',
        'Refused(Code.RANDOM_NUMBERS, "the backward draws ran',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[draw in the backward]",
    ),
    Mutant(
        "check-strict-tolerance",
        PROBE,
        "sandbox.rounds(loss, graph.leaves.values())",
        "sandbox.has_rounded",
        f"{SAMPLED_CHECK_TESTS}::test_16_bits_that_do_not_round_the_loss_keep_the_tolerance[metric]",
    ),
    Mutant(
        "sandbox-higher-order-operator",
        SANDBOX,
        "self._refuse(Refusal(Code.HIDDEN_CODE, text))",
        "pass",
        f"{OUTSIDE_CODE_TESTS}::test_a_higher_order_operator_runs_as_in_the_plain_loop[default]",
    ),
    Mutant(
        "sandbox-dropped-activation",
        SANDBOX,
        "raise Refused(*OWN_BACKWARD) from None",
        "pass",
        f"{SPLITTING_GUARDS}::test_a_backward_that_needs_a_dropped_activation_is_the_losss_own",
    ),
    Mutant(
        "sandbox-stopped-side-effect",
        SANDBOX,
        "self._writes.undo()",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_takes_back_a_side_effect",
    ),
    Mutant(
        "sandbox-collective",
        SANDBOX,
        "if operator.communicates:",
        "if False:",
        f"{ENGINE_GUARDS}::test_a_loss_that_communicates_is_called_once",
    ),
    Mutant(
        "sandbox-own-generator",
        SANDBOX,
        '(generator := arguments.get("generator")) is not None',
        "(generator := None) is not None",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[caught side effect]",
    ),
    Mutant(
        "sandbox-own-backward",
        SANDBOX,
        "self._is_in_forward and is_in_backward()",
        "False",
        f"{SPLITTING_GUARDS}::test_a_backward_inside_a_check_reaches_no_tensor",
    ),
    Mutant(
        "sandbox-running-statistics",
        SANDBOX,
        "if _updates_running_statistics(operator, arguments):",
        "if False:",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[running statistics]",
    ),
    Mutant(
        "sandbox-write",
        SANDBOX,
        "for name in written:",
        "for name in ():",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[outside tensor]",
    ),
    Mutant(
        "sandbox-own-mask",
        DROPOUT,
        "if not _is_called_by_torch_nn():",
        "if False:",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[own mask]",
    ),
    Mutant(
        "sandbox-replay",
        SANDBOX,
        "raise Refused(Code.RANDOM_NUMBERS, REPLAYS)",
        "Refused(Code.RANDOM_NUMBERS, REPLAYS)",
        f"{RECHECK_GUARDS}::test_a_change_between_two_checks_is_repeated_whole[with_a_new_replay]",
    ),
    Mutant(
        "projection-gradient-hook",
        PROJECTION,
        'raise Refused(Code.HOOK, "a trained tensor has a gradient ',
        'Refused(Code.HOOK, "a trained tensor has a gradient ',
        f"{SPLITTING_GUARDS}::test_a_hook_on_a_tensor_outside_the_model_gets_the_whole_gradient",
    ),
    Mutant(
        "projection-reentrant-checkpoint-under-ddp",
        PROJECTION,
        'raise Refused(Code.RECOMPUTES, "under DDP, microbatches ne',
        'Refused(Code.RECOMPUTES, "under DDP, microbatches ne',
        f"{ENGINE_GUARDS}::test_what_ddp_cannot_reduce_in_one_late_backward_stays_whole[reentrant checkpoint]",
    ),
    Mutant(
        "splitter-regular-recheck",
        SPLITTER,
        "verdict.checks.is_due or",
        "not verdict.checks.has_run or",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_after_some_batches",
    ),
    Mutant(
        "splitter-recheck-of-new-size",
        SPLITTER,
        "not verdict.refusal and rows.size not in verdict.evidence.sizes",
        "False",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_for_a_new_batch_size",
    ),
    Mutant(
        "splitter-final-coupling",
        "optimizations/microbatches/matching.py",
        "text, scope=Scope.FOREVER)",
        "text)",
        f"{RECHECK_GUARDS}::test_a_loss_that_was_coupled_is_not_trusted_when_it_matches_later",
    ),
    Mutant(
        "splitter-withdrawal-warning",
        SPLITTER,
        "passed_at = verdict.checks.passed_at",
        "passed_at = None",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_for_a_new_batch_size",
    ),
    Mutant(
        "splitter-undecided-weighting",
        SPLITTER,
        "if shares is None and not is_told_later:",
        "if False:",
        f"{RECHECK_GUARDS}::test_a_fused_loss_is_not_split_by_one_of_two_weightings_that_now_disagree",
    ),
    Mutant(
        "splitter-no-match",
        SPLITTER,
        "raise Refused(*outcome)",
        'return replace(verdict.evidence, weightings=["samples"])',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "verdict-new-operator",
        HISTORY,
        'raise Refused(Code.LOSS_CHANGED, f"the loss has changed si',
        'Refused(Code.LOSS_CHANGED, f"the loss has changed si',
        f"{RECHECK_GUARDS}::test_a_change_between_two_checks_is_repeated_whole[with_a_new_operator]",
    ),
    Mutant(
        "verdict-recheck-of-faint-term",
        HISTORY,
        "if is_urgent and",
        "if False and",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_at_once_while_a_term_is_faint",
    ),
    Mutant(
        "rows-flag-in-batch",
        ROWS,
        "isinstance(value, (bool, str)) and not in_list",
        "False",
        f"{RECHECK_GUARDS}::test_each_flag_in_a_batch_has_its_own_check",
    ),
    Mutant(
        "samples-trained-tensor",
        SAMPLES,
        'raise ValueError("it holds a tensor that requires',
        'ValueError("it holds a tensor that requires',
        f"{SPLITTING_GUARDS}::test_a_trained_tensor_in_the_batch_keeps_it_whole",
    ),
]
