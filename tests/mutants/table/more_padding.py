"""Mutants of the comparisons on samples with far more padding than their batch has."""

from ..mutant import Mutant

SAMPLES = "safety/checks/more_padding.py"
AUDIT = "engine/runner/audit/more_padding.py"
TESTS = "tests/safety/checks/test_more_padding.py"
IN_CHECK = f"{TESTS}::test_the_check_finds_that_trimming_changes_a_mean_over_the_width"

MUTANTS = [
    Mutant(
        "padding-in-check",
        "optimizations/microbatches/check.py",
        "raise Mismatch(Code.READS_PADDING, text)",
        "Mismatch(Code.READS_PADDING, text)",
        f"{IN_CHECK}[inner autocast-512]",
    ),
    Mutant(
        "padding-left-to-audit",
        "engine/runner/audit/comparison.py",
        "self.passes_with_more_padding(candidate) and ",
        "",
        f"{TESTS}::test_a_check_that_leaves_them_to_the_audit_misses_nothing[compared]",
    ),
    Mutant(
        "padding-in-routine-audit",
        "engine/runner/audit/auditor.py",
        "choice.awaits_whole_batch or not self._is_routine",
        "not self._is_routine",
        f"{TESTS}::test_not_even_a_routine_audit_completes_such_a_check_without_them",
    ),
    Mutant(
        "padding-rejected-in-audit",
        AUDIT,
        "was_rejected and is_owed_to_check",
        "False",
        f"{TESTS}::test_a_check_that_leaves_them_to_the_audit_misses_nothing[rejected]",
    ),
    Mutant(
        "padding-within-the-table",
        SAMPLES,
        "for width in (cheap_width, own_width)",
        "for width in (cheap_width,)",
        f"{IN_CHECK}[inner autocast-48]",
    ),
    Mutant(
        "padding-fully-trimmed",
        SAMPLES,
        "side._replace(min_width=_MIN_LENGTH)",
        "side",
        f"{IN_CHECK}[inner autocast-48]",
    ),
    Mutant(
        "padding-whole-texts",
        SAMPLES,
        "_WIDER * longest",
        "longest",
        f"{TESTS}::test_a_loss_that_needs_whole_texts_is_compared_on_wider_rows",
    ),
    Mutant(
        "padding-inside-modules",
        "engine/runner/inside/independence.py",
        'raise Mismatch(Code.READS_PADDING, "its results change with the amount of padding") from None',
        "return",
        f"{TESTS}::test_a_budget_does_not_trim_a_mean_over_the_width[inside modules]",
    ),
    Mutant(
        "padding-inside-compared",
        "engine/runner/inside/independence.py",
        "_require_same_results(probe, whole, trimmed, [trimmed.piece(pair)], placements)",
        "pass",
        f"{TESTS}::test_a_budget_does_not_trim_a_mean_over_the_width[inside modules]",
    ),
    Mutant(
        "padding-in-audit",
        AUDIT,
        "if not difference.is_rounding:",
        "if False:",
        f"{TESTS}::test_the_audit_finds_that_skipping_changes_a_sum_over_the_padding[inner autocast-512]",
    ),
    Mutant(
        "padding-untrimmed",
        AUDIT,
        "if way.skips and way.split.is_trimmed:",
        "if False:",
        f"{TESTS}::test_skipping_in_microbatches_is_compared_with_the_padding_that_trimming_would_remove",
    ),
    Mutant(
        "padding-all-samples",
        AUDIT,
        "if choice.split.is_whole and len(few) < rows.size:",
        "if False:",
        f"{TESTS}::test_a_loss_that_needs_its_samples_in_groups_is_compared_on_all_of_them",
    ),
]
