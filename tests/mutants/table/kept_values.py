"""Mutants of the guards on what a forward that skips may keep on its modules."""

from ..mutant import Mutant

TESTS = "tests/optimizations/skipping/test_kept_values.py"
DEPENDS = f"{TESTS}::test_a_value_that_depends_on_skipped_tokens_is_the_plain_loops"
INCOMPARABLE = f"{TESTS}::test_an_object_that_no_audit_can_compare_holds_the_plain_loops_values"

MUTANTS = [
    Mutant(
        "kept-compared",
        "engine/runner/audit/outcome.py",
        "if found.attributes is not None and wanted.attributes is not None:",
        "if False:",
        DEPENDS,
    ),
    Mutant(
        "kept-padding-counts",
        "engine/runner/audit/outcome.py",
        "_largest_error(ours, plain, (), has_stand_ins=True)",
        "_largest_error(ours, plain, paddings, has_stand_ins=True)",
        DEPENDS,
    ),
    Mutant(
        "kept-comparable",
        "safety/state/module_changes.py",
        "return isinstance(leaf, _SIMPLE)",
        "return True",
        INCOMPARABLE,
    ),
    Mutant(
        "kept-other-changes",
        "engine/runner/attempts/forward_verification.py",
        "if name := first_other_change(changes):",
        'if name := "":',
        INCOMPARABLE,
    ),
    Mutant(
        "kept-covered",
        "optimizations/skipping/fast_path.py",
        "self.ledger.stop(Code.CHANGES_STATE, f",
        "print(Code.CHANGES_STATE, f",
        f"{TESTS}::test_a_value_that_is_kept_only_outside_of_audits_is_the_plain_loops",
    ),
    Mutant(
        "kept-verified",
        "engine/runner/features/rewritten.py",
        "self.path.require_compared_values()",
        "pass",
        f"{TESTS}::test_a_value_that_is_kept_only_outside_of_audits_is_the_plain_loops",
    ),
    Mutant(
        "kept-required",
        "engine/runner/attempts/gradient.py",
        "self._verifier.require_audited()",
        "pass",
        f"{TESTS}::test_a_value_that_is_kept_only_outside_of_audits_is_the_plain_loops",
    ),
    Mutant(
        "kept-independent",
        "engine/runner/audit/comparison.py",
        'raise Refused(Code.DIFFERENT_RESULT, f"the {min(names)}',
        'Refused(Code.DIFFERENT_RESULT, f"the {min(names)}',
        f"{TESTS}::test_a_slow_average_that_includes_the_padding_is_the_plain_loops",
    ),
    Mutant(
        "kept-independence-required",
        "engine/runner/audit/comparison.py",
        "self._require_independent_values(candidate, found)",
        "pass",
        f"{TESTS}::test_a_slow_average_that_includes_the_padding_is_the_plain_loops",
    ),
    Mutant(
        "kept-independent-in-range",
        "engine/runner/audit/comparison.py",
        "else StandIns.USUAL",
        "else self._stand_ins",
        f"{TESTS}::test_a_slow_average_that_includes_the_padding_is_the_plain_loops",
    ),
    Mutant(
        "kept-without-audits",
        "engine/runner/choosing/fast_paths.py",
        "is_audited=tuning.audit is not None",
        "is_audited=True",
        f"{TESTS}::test_without_audits_no_value_may_be_kept",
    ),
    Mutant(
        "kept-undone",
        "safety/checks/probe.py",
        "if may_keep_values:\n            self.state.restore()",
        "if False:\n            self.state.restore()",
        f"{TESTS}::test_each_call_of_the_loss_finds_the_bookkeeping_undone",
    ),
]
