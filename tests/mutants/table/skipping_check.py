"""Mutants of the check and the audit of skipping, and of what an attempt at skipping verifies."""

from ..mutant import Mutant

SKIPPER = "optimizations/skipping/skipper.py"
LEDGER = "optimizations/ledger.py"
FAST_PATH = "optimizations/skipping/fast_path.py"
AUDITOR = "engine/runner/audit/auditor.py"
COMPARISON = "engine/runner/audit/comparison.py"
OUTCOME = "engine/runner/audit/outcome.py"
RUNS = "engine/runner/audit/runs.py"

PREFIX_GUARDS = "tests/optimizations/skipping/test_prefix_guards.py"
REPLAYS_TESTS = "tests/optimizations/skipping/test_replays.py"
SKIPPING_GUARDS = "tests/optimizations/skipping/test_guards.py"
SKIPPING_TESTS = "tests/optimizations/skipping/test_skipping.py"
AUDITED = "tests/engine/runner/audit/test_skipping.py"
WHOLE_BATCHES = "tests/engine/runner/choosing/test_whole_batches.py"
UNREACHED = (
    "tests/optimizations/skipping/test_experts.py::test_an_expert_that_only_padding_reaches_gets_the_plain_loops_zeros"
)
FALSE_REFUSALS = "tests/optimizations/skipping/test_false_refusals.py"

MUTANTS = [
    Mutant(
        "audit-outliers",
        RUNS,
        "Rerun(stand_ins=stand_ins",
        "Rerun(stand_ins=StandIns.USUAL",
        f"{SKIPPING_TESTS}::test_a_maximum_that_the_padding_has_not_won_yet_keeps_all_tokens",
    ),
    Mutant(
        "audit-extremes",
        "safety/checks/stand_ins.py",
        "torch.where(signs > 0, largest, values, out=values)",
        "pass",
        "tests/safety/checks/test_stand_ins.py::test_the_extremes_are_both_ends_of_the_real_tokens_range",
    ),
    Mutant(
        "audit-outliers-outside-domain",
        RUNS,
        "raise NotFinite(",
        "NotFinite(",
        f"{FALSE_REFUSALS}::test_a_loss_that_cannot_take_outliers_skips[entropy]",
    ),
    Mutant(
        "audit-small-parameter",
        OUTCOME,
        "max(overall, parameter_error)",
        "overall",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[small parameter]",
    ),
    Mutant(
        "audit-integer-outputs",
        OUTCOME,
        "(plain.is_complex() or not has_stand_ins)",
        "True",
        f"{AUDITED}::test_an_output_of_any_type_that_reads_the_padding_keeps_all_tokens[integers]",
    ),
    Mutant(
        "audit-zero-gradient",
        COMPARISON,
        "self._record.last is None and not norm_of(outcome.gradient)",
        "False",
        f"{SKIPPING_GUARDS}::test_a_check_without_a_gradient_allows_nothing",
    ),
    Mutant(
        "audit-loss-scale",
        COMPARISON,
        "request.estimate or 1.0",
        "1.0",
        f"{AUDITED}::test_both_sides_have_the_loss_scale[True]",
    ),
    Mutant(
        "audit-inconclusive-for-new-program",
        AUDITOR,
        " or self._is_new(self._record, choice))",
        ")",
        f"{AUDITED}::test_an_inconclusive_audit_does_not_permit_a_new_program",
    ),
    Mutant(
        "audit-of-four-samples",
        "engine/runner/features/rewritten.py",
        "not self.path.verdict.is_compared",
        "False",
        f"{AUDITED}::test_without_audits_skipping_is_compared_on_four_samples[whole]",
    ),
    Mutant(
        "audit-routine-vouches-for-no-line",
        AUDITOR,
        "Program() if self._is_routine else record.program",
        "record.program",
        f"{AUDITED}::TestBriefAudits::test_a_line_that_is_new_after_the_first_update_gets_a_whole_audit",
    ),
    Mutant(
        "audit-part-with-padding",
        "engine/runner/audit/parts.py",
        "if choice.skips else groups",
        "if False else groups",
        f"{AUDITED}::TestBriefAudits::test_a_part_has_padding_even_if_the_first_microbatches_have_none",
    ),
    Mutant(
        "skipper-unknown-output",
        SKIPPER,
        "raise Refused(Code.OUTPUT",
        "Refused(Code.OUTPUT",
        f"{AUDITED}::test_an_output_of_any_type_that_reads_the_padding_keeps_all_tokens[array]",
    ),
    Mutant(
        "experts-unreached",
        "optimizations/skipping/experts.py",
        "raise ExpertUnreached(Code",
        "ExpertUnreached(Code",
        f"{UNREACHED}[False-split]",
    ),
    Mutant(
        "experts-verified",
        "engine/runner/attempts/attempt_verifier.py",
        "require_reached_experts(self._model.tree,",
        "(self._model.module,",
        f"{UNREACHED}[False-split]",
    ),
    Mutant(
        "weighting-of-whole-ranks",
        "optimizations/microbatches/split.py",
        "self.needs_weighting and",
        "False and",
        f"{WHOLE_BATCHES}::test_ranks_with_whole_batches_are_weighed_by_what_their_loss_is_a_mean_over",
    ),
    Mutant(
        "skipper-caught-side-effect",
        "safety/checks/sandbox.py",
        "raise Refused(*self._refusal) from None",
        "pass",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[caught side effect]",
    ),
    Mutant(
        "skipper-unconfirmed-guess",
        "optimizations/skipping/fast_path.py",
        "GUESSES - self.verdict.confirmed",
        "set()",
        f"{PREFIX_GUARDS}::test_a_prefix_that_no_check_has_seen_is_not_shared",
    ),
    Mutant(
        "ledger-failure",
        LEDGER,
        "raise Refused(*self.failure)",
        "pass",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[new operator]",
    ),
    Mutant(
        "ledger-caught-failure",
        LEDGER,
        "raise Refused(*self.failure)",
        "failure, self.failure = self.failure, None; raise Refused(*failure)",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[caught refusal]",
    ),
    Mutant(
        "ledger-forgone-part",
        LEDGER,
        "self.parts = {*self.parts} - {part}",
        "pass",
        f"{REPLAYS_TESTS}::test_the_masks_are_the_plain_loops[seeded-only the fast dropout]",
    ),
    Mutant(
        "ledger-forgone-part-that-was-used",
        LEDGER,
        "elif not self.is_trial:",
        "elif False:",
        f"{REPLAYS_TESTS}::test_the_masks_are_the_plain_loops[only_after_other_dropout-only the fast dropout]",
    ),
    Mutant(
        "fast-path-failed-verification",
        FAST_PATH,
        "self.ledger.stop(error.refusal.code, error.refusal.text)",
        "(error.refusal.code, error.refusal.text)",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[written buffer]",
    ),
    Mutant(
        "fast-path-aliased-function",
        FAST_PATH,
        "self.ledger.stop(Code.HIDDEN_CODE, text,",
        "(Code.HIDDEN_CODE, text,",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[aliased function]",
    ),
    Mutant(
        "fast-path-new-operator",
        FAST_PATH,
        "require_checked_operators(graph,",
        "(graph,",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[new operator]",
    ),
]
