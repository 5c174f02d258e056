"""Mutants of the audit."""

from ..mutant import Mutant

TESTS = "tests/engine/synchronous/test_audit.py"

MUTANTS = [
    Mutant(
        "audit-buffers",
        "engine/synchronous/audit/outcome.py",
        "_largest_error(found.buffers, wanted.buffers, ())",
        "0.0",
        f"{TESTS}::test_a_fault_that_shows_only_in_a_buffer_is_caught",
    ),
    Mutant(
        "audit-mismatch",
        "engine/synchronous/audit/auditor.py",
        "raise AuditFailed(*refusal)",
        "pass",
        f"{TESTS}::test_what_it_has_given_up_stays_off_after_resuming",
    ),
    Mutant(
        "audit-after-a-check",
        "engine/synchronous/audit/auditor.py",
        " or may_be_new",
        "",
        f"{TESTS}::test_it_runs_again_for_much_wider_samples",
    ),
    Mutant(
        "audit-outputs",
        "engine/synchronous/audit/outcome.py",
        "in wanted.outputs.items():",
        "in ():",
        f"{TESTS}::test_outputs_are_compared_at_real_tokens",
    ),
    Mutant(
        "audit-large-rounding",
        "engine/synchronous/audit/auditor.py",
        "audit.rounding <= _MAX_ROUNDING * tolerance",
        "True",
        f"{TESTS}::test_a_difference_that_another_order_of_the_samples_makes_too_is_rounding",
    ),
    Mutant(
        "audit-earlier-graph",
        "engine/synchronous/audit/runs.py",
        "if reaches_back(graph, first_node):",
        "if False:",
        f"{TESTS}::test_a_graph_from_before_the_call_is_left_for_the_real_backward",
    ),
    Mutant(
        "audit-lasting-refusal",
        "engine/synchronous/runner.py",
        "retry.give_up(audit.record.refusals)",
        "pass",
        f"{TESTS}::test_what_it_has_given_up_stays_off_after_resuming",
    ),
]
