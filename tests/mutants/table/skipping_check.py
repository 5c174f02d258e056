"""Mutants of the sampled check of skipping, and of what an attempt at skipping verifies."""

from ..mutant import Mutant

SKIPPER = "waves/skipping/skipper.py"
LEDGER = "waves/ledger.py"
FAST_PATH = "waves/skipping/fast_path.py"
PROBE = "waves/checks/probe.py"

PREFIX_GUARDS = "tests/waves/skipping/test_prefix_guards.py"
REPLAYS_TESTS = "tests/waves/skipping/test_replays.py"
SKIPPING_GUARDS = "tests/waves/skipping/test_guards.py"
SKIPPING_TESTS = "tests/waves/skipping/test_skipping.py"
FALSE_REFUSALS = "tests/waves/skipping/test_false_refusals.py"

MUTANTS = [
    Mutant(
        "skipper-beyond-rounding",
        SKIPPER,
        "error if is_rounding else plain.tolerance",
        "error",
        f"{FALSE_REFUSALS}::test_a_small_difference_passes_only_if_rounding_moves_the_plain_gradient_as_far",
    ),
    Mutant(
        "skipper-noise",
        SKIPPER,
        "error_under(nullcontext()) > plain.tolerance",
        "False",
        f"{FALSE_REFUSALS}::test_noise_in_the_loss_does_not_pass_for_rounding",
    ),
    Mutant(
        "skipper-extremes",
        "waves/checks/outliers.py",
        "torch.where(signs == 0, dense.detach(), extremes)",
        "dense.detach()",
        f"{FALSE_REFUSALS}::test_a_maximum_over_the_padding_still_shows_beside_such_a_loss",
    ),
    Mutant(
        "skipper-gradient-comparison",
        SKIPPER,
        "has_same_loss and has_same_gradient",
        "has_same_loss",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[gradient]",
    ),
    Mutant(
        "skipper-comparison-for-each-parameter",
        PROBE,
        "max(overall, worst_parameter)",
        "overall",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[small parameter]",
    ),
    Mutant(
        "skipper-loss-comparison",
        SKIPPER,
        "has_same_loss and has_same_gradient",
        "has_same_gradient",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[value]",
    ),
    Mutant(
        "skipper-whole-comparison",
        SKIPPER,
        "_require_same(probe, reference, skipped, path, samples)",
        "pass",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[gradient]",
    ),
    Mutant(
        "skipper-output-comparison",
        SKIPPER,
        'raise Mismatch(Code.OUTPUT, f"the output {name!r} depends ',
        'Mismatch(Code.OUTPUT, f"the output {name!r} depends ',
        f"{SKIPPING_TESTS}::test_an_output_at_the_padding_keeps_all_tokens",
    ),
    Mutant(
        "skipper-zero-gradient",
        SKIPPER,
        "has_passed_before=bool(verdict.first_norm)",
        "has_passed_before=True",
        f"{SKIPPING_GUARDS}::test_a_check_without_a_gradient_allows_nothing",
    ),
    Mutant(
        "skipper-caught-side-effect",
        "waves/checks/sandbox.py",
        "raise Refused(*self._refusal) from None",
        "pass",
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[caught side effect]",
    ),
    Mutant(
        "skipper-changed-state",
        PROBE,
        'raise Refused(Code.CHANGES_STATE, f"the forward changes {c',
        'Refused(Code.CHANGES_STATE, f"the forward changes {c',
        f"{SKIPPING_GUARDS}::test_a_forward_that_changes_the_model_gets_no_attempt_that_skips",
    ),
    Mutant(
        "skipper-earlier-graph",
        PROBE,
        'raise Refused(Code.EARLIER_GRAPH, "the loss uses a tensor ',
        'Refused(Code.EARLIER_GRAPH, "the loss uses a tensor ',
        f"{SKIPPING_GUARDS}::test_the_check_does_not_use_up_a_graph_from_before_the_call",
    ),
    Mutant(
        "skipper-final-difference",
        SKIPPER,
        "text, TOKENS, Scope.FOREVER)",
        "text, TOKENS)",
        f"{SKIPPING_GUARDS}::test_a_loss_that_has_differed_is_not_trusted_when_it_matches_later",
    ),
    Mutant(
        "skipper-withdrawal-warning",
        SKIPPER,
        "if verdict.refusal and verdict.checks.passed_at is None:",
        "if False:",
        f"{SKIPPING_GUARDS}::test_a_later_check_withdraws_the_pass_and_warns",
    ),
    Mutant(
        "skipper-unconfirmed-guess",
        SKIPPER,
        "GUESSES - verdict.confirmed",
        "set()",
        f"{PREFIX_GUARDS}::test_a_prefix_that_no_check_has_seen_is_not_shared",
    ),
    Mutant(
        "ledger-failure",
        LEDGER,
        "raise Refused(*self.failure)",
        "pass",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[written operand]",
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
        'self.ledger.stop(Code.HIDDEN_CODE, "a custom autograd function is cal',
        '(Code.HIDDEN_CODE, "a custom autograd function is cal',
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
