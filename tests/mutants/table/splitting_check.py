"""Mutants of the sampled gradient check, of its sandbox, and of the rules that repeat it."""

from ..mutant import Mutant

CHECK = "waves/microbatches/check.py"
SANDBOX = "waves/microbatches/sandbox.py"
PROJECTION = "waves/microbatches/projection.py"
SPLITTER = "waves/microbatches/splitter.py"
VERDICT = "waves/microbatches/verdict.py"
ROWS = "waves/microbatches/rows.py"
SAMPLES = "waves/microbatches/samples.py"

ENGINE_GUARDS = "tests/engine/synchronous/test_guards.py"
OUTSIDE_CODE_TESTS = "tests/waves/skipping/test_outside_code.py"
RECHECK_GUARDS = "tests/waves/microbatches/test_recheck_guards.py"
SAME_GRADIENT_TESTS = "tests/waves/microbatches/test_same_gradient.py"
SAMPLED_CHECK_TESTS = "tests/waves/microbatches/test_sampled_check.py"
SPLITTING_GUARDS = "tests/waves/microbatches/test_guards.py"

MUTANTS = [
    Mutant(
        "check-gradient-comparison",
        CHECK,
        "return overall, max(overall, worst),",
        "return 0.0, 0.0,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-comparison-for-each-parameter",
        CHECK,
        "max(overall, worst)",
        "overall",
        f"{SAMPLED_CHECK_TESTS}::test_a_small_parameter_cannot_hide_in_the_norm",
    ),
    Mutant(
        "check-loss-comparison",
        CHECK,
        "return error, error,",
        "return 0.0, 0.0,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[loss]",
    ),
    Mutant(
        "check-required-match",
        CHECK,
        "self._require_match(verdict,",
        "(verdict,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-mismatch",
        CHECK,
        "raise kind(",
        "kind(",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-zero-gradient",
        CHECK,
        'raise Inconclusive(f"the gradient of',
        'Inconclusive(f"the gradient of',
        f"{SPLITTING_GUARDS}::test_a_check_without_a_gradient_allows_nothing",
    ),
    Mutant(
        "check-gradient-at-padding",
        CHECK,
        "raise Mismatch(READS_PADDING)",
        "pass",
        f"{SPLITTING_GUARDS}::test_a_faint_gradient_at_the_padding_stops_the_trimming_at_the_first_check",
    ),
    Mutant(
        "check-faint-term-on-ranks",
        CHECK,
        'raise Mismatch("a term of the loss',
        'Mismatch("a term of the loss',
        f"{ENGINE_GUARDS}::test_a_gradient_that_cannot_be_corrected_keeps_the_padding_while_a_term_is_zero",
    ),
    Mutant(
        "check-term-without-targets",
        CHECK,
        'raise Inconclusive("the checked samples have no',
        'Inconclusive("the checked samples have no',
        f"{SPLITTING_GUARDS}::test_a_term_without_targets_leaves_the_check_undecided",
    ),
    Mutant(
        "check-same-terms",
        CHECK,
        "require_same_terms(whole.terms,",
        "(lambda *_, **__: None)(whole.terms,",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[hidden statistic]",
    ),
    Mutant(
        "check-different-divisors",
        CHECK,
        "raise Mismatch(DIFFERENT_DIVISORS)",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[sum beside a mean]",
    ),
    Mutant(
        "check-outputs",
        CHECK,
        "self._needs_outputs or verdict.sides",
        "False",
        f"{SAME_GRADIENT_TESTS}::test_an_output_that_cannot_be_merged_keeps_the_batch_whole",
    ),
    Mutant(
        "check-caught-side-effect",
        CHECK,
        "raise Unchecked(sandbox.refusal)",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[caught side effect]",
    ),
    Mutant(
        "check-changed-state",
        CHECK,
        'raise Inconclusive(f"the forward changes',
        'Inconclusive(f"the forward changes',
        f"{SPLITTING_GUARDS}::test_a_forward_that_changes_the_model_gets_no_attempt_in_microbatches",
    ),
    Mutant(
        "check-python-draw",
        CHECK,
        'raise Unchecked("the loss draws random',
        'Unchecked("the loss draws random',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[Python draw]",
    ),
    Mutant(
        "check-earlier-graph",
        CHECK,
        'raise Unchecked("the loss uses a tensor',
        'Unchecked("the loss uses a tensor',
        f"{SPLITTING_GUARDS}::test_the_check_does_not_use_up_a_graph_from_before_the_call",
    ),
    Mutant(
        "check-nonlinear-loss",
        CHECK,
        'raise Unchecked(f"the loss is not linear',
        'Unchecked(f"the loss is not linear',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[function of a mean]",
    ),
    Mutant(
        "check-draw-in-backward",
        CHECK,
        'raise Unchecked("the backward draws',
        'Unchecked("the backward draws',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[draw in the backward]",
    ),
    Mutant(
        "check-strict-tolerance",
        CHECK,
        "sandbox.is_rough(loss) or",
        "sandbox.has_rounded or",
        f"{SAMPLED_CHECK_TESTS}::test_16_bits_that_do_not_round_the_loss_keep_the_tolerance[metric]",
    ),
    Mutant(
        "sandbox-higher-order-operator",
        SANDBOX,
        "raise Unchecked(self.refusal)",
        "pass",
        f"{OUTSIDE_CODE_TESTS}::test_a_higher_order_operator_runs_as_in_the_plain_loop[default]",
    ),
    Mutant(
        "sandbox-dropped-activation",
        SANDBOX,
        "raise Unchecked(_OWN_BACKWARD) from None",
        "pass",
        f"{SPLITTING_GUARDS}::test_a_backward_that_needs_a_dropped_activation_is_the_losss_own",
    ),
    Mutant(
        "sandbox-stopped-side-effect",
        SANDBOX,
        "raise Unchecked(refusal)",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_stops_a_side_effect_before_it_happens",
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
        'given.get("generator") is not None',
        "False",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[caught side effect]",
    ),
    Mutant(
        "sandbox-own-backward",
        SANDBOX,
        "self.in_forward and is_in_backward()",
        "False",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[own backward]",
    ),
    Mutant(
        "sandbox-running-statistics",
        SANDBOX,
        '"batch_norm" in name',
        "False",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[running statistics]",
    ),
    Mutant(
        "sandbox-write",
        SANDBOX,
        "for argument in operator.written:",
        "for argument in ():",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[outside tensor]",
    ),
    Mutant(
        "sandbox-own-mask",
        SANDBOX,
        " and _is_in_dropout()",
        "",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[own mask]",
    ),
    Mutant(
        "sandbox-replay",
        SANDBOX,
        "raise Unchecked(REPLAYS)",
        "pass",
        f"{RECHECK_GUARDS}::test_a_change_between_two_checks_is_repeated_whole[with_a_new_replay]",
    ),
    Mutant(
        "projection-gradient-hook",
        PROJECTION,
        'raise Unchecked("a trained tensor has',
        'Unchecked("a trained tensor has',
        f"{SPLITTING_GUARDS}::test_a_hook_on_a_tensor_outside_the_model_gets_the_whole_gradient",
    ),
    Mutant(
        "projection-reentrant-checkpoint-under-ddp",
        PROJECTION,
        'raise Unchecked("under DDP',
        'Unchecked("under DDP',
        f"{ENGINE_GUARDS}::test_what_ddp_cannot_reduce_in_one_late_backward_stays_whole[reentrant checkpoint]",
    ),
    Mutant(
        "splitter-regular-recheck",
        SPLITTER,
        "is_due = verdict.seen >= verdict.due or",
        "is_due = not verdict.due or",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_after_some_batches",
    ),
    Mutant(
        "splitter-recheck-of-new-size",
        SPLITTER,
        "not (verdict.refusal or rows.size in verdict.sizes)",
        "False",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_for_a_new_batch_size",
    ),
    Mutant(
        "splitter-recheck-of-wider-batch",
        SPLITTER,
        "return growth > 1",
        "return False",
        f"{SAMPLED_CHECK_TESTS}::test_a_clearly_wider_batch_is_checked",
    ),
    Mutant(
        "splitter-recheck-of-trimmed-width",
        SPLITTER,
        "return any(side.width(fields) and",
        "return any(False and",
        f"{SAMPLED_CHECK_TESTS}::test_a_width_that_no_microbatch_keeps_is_checked",
    ),
    Mutant(
        "splitter-final-coupling",
        SPLITTER,
        "if failure is Coupled",
        "if False",
        f"{RECHECK_GUARDS}::test_a_loss_that_was_coupled_is_not_trusted_when_it_matches_later",
    ),
    Mutant(
        "splitter-withdrawal-warning",
        SPLITTER,
        "since is not None and (failure or keeps_padding)",
        "False",
        f"{RECHECK_GUARDS}::test_the_check_is_repeated_for_a_new_batch_size",
    ),
    Mutant(
        "splitter-undecided-weighting",
        SPLITTER,
        "if shares is None and not told:",
        "if False:",
        f"{RECHECK_GUARDS}::test_a_fused_loss_is_not_split_by_one_of_two_weightings_that_now_disagree",
    ),
    Mutant(
        "splitter-no-match",
        SPLITTER,
        "raise failure",
        'return replace(verdict, weightings=["samples"])',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "verdict-new-operator",
        VERDICT,
        'raise Unchecked(f"the loss has changed',
        'Unchecked(f"the loss has changed',
        f"{RECHECK_GUARDS}::test_a_change_between_two_checks_is_repeated_whole[with_a_new_operator]",
    ),
    Mutant(
        "verdict-recheck-of-faint-term",
        VERDICT,
        "self.has_faint_term and self.seen",
        "False and self.seen",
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
