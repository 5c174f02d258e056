"""Mutants of the audit."""

from ..mutant import Mutant

FAULTS = "tests/engine/synchronous/audit/test_faults.py"
LIMITS = "tests/engine/synchronous/audit/test_limits.py"
RANKS = "tests/engine/synchronous/audit/test_ranks.py"
TIMING = "tests/engine/synchronous/audit/test_timing.py"

MUTANTS = [
    Mutant(
        "audit-buffers",
        "engine/synchronous/audit/outcome.py",
        "_largest_error(found.buffers, wanted.buffers, ())",
        "0.0",
        f"{FAULTS}::test_a_fault_that_shows_only_in_a_buffer_is_caught",
    ),
    Mutant(
        "audit-outputs",
        "engine/synchronous/audit/outcome.py",
        "in wanted.outputs.items():",
        "in ():",
        f"{FAULTS}::test_outputs_are_compared_at_real_tokens",
    ),
    Mutant(
        "audit-mismatch",
        "engine/synchronous/audit/auditor.py",
        "raise AuditFailed(*refusal)",
        "pass",
        f"{FAULTS}::test_what_it_has_given_up_stays_off_after_resuming",
    ),
    Mutant(
        "audit-lasting-refusal",
        "engine/synchronous/audit/auditor.py",
        "else record.standing_refusals()",
        "else []",
        f"{FAULTS}::test_what_it_has_given_up_stays_off_after_resuming",
    ),
    Mutant(
        "audit-kernel-waits",
        "engine/synchronous/audit/auditor.py",
        "raise AuditFailed(*self._waiting[-1])",
        "pass",
        f"{LIMITS}::test_a_graph_from_before_the_call_is_left_for_the_real_backward",
    ),
    Mutant(
        "audit-new-traits",
        "engine/synchronous/audit/auditor.py",
        "if not self._traits_of(choice) <= record.traits:",
        "if False:",
        f"{TIMING}::test_it_runs_once_for_each_new_kind_of_data",
    ),
    Mutant(
        "audit-much-wider",
        "engine/synchronous/audit/novelty.py",
        "if growth > _WIDER:",
        "if False:",
        f"{TIMING}::test_it_runs_once_for_each_new_kind_of_data",
    ),
    Mutant(
        "audit-trimmed-width",
        "engine/synchronous/audit/novelty.py",
        "return growth > 1 and",
        "return False and",
        f"{TIMING}::test_it_runs_once_for_each_new_kind_of_data",
    ),
    Mutant(
        "audit-moved-weights",
        "engine/synchronous/audit/records.py",
        "if fingerprint != self.first_weights:",
        "if False:",
        f"{TIMING}::test_it_runs_by_default_once_a_learning_rate_above_zero_has_moved_the_weights",
    ),
    Mutant(
        "audit-rounding",
        "engine/synchronous/audit/comparison.py",
        "if faults and not has_channels_last:",
        "if False:",
        f"{FAULTS}::test_a_difference_that_other_rounding_makes_too_is_no_fault",
    ),
    Mutant(
        "audit-large-rounding",
        "engine/synchronous/audit/comparison.py",
        "if errors[name] > limit:",
        "if False:",
        f"{FAULTS}::test_a_difference_that_other_rounding_makes_too_is_no_fault",
    ),
    Mutant(
        "audit-budget",
        "engine/synchronous/audit/comparison.py",
        "if choice.room is not None and fewest < rows.size:",
        "if False:",
        f"{LIMITS}::test_under_a_budget_it_takes_the_samples_that_fit",
    ),
    Mutant(
        "audit-earlier-graph",
        "engine/synchronous/audit/runs.py",
        "if reaches_back(graph, first_node):",
        "if False:",
        f"{LIMITS}::test_a_graph_from_before_the_call_is_left_for_the_real_backward",
    ),
    Mutant(
        "audit-hooks-of-the-user",
        "engine/synchronous/audit/spilling.py",
        "if saved_tensor_hooks() is not None:",
        "if False:",
        f"{LIMITS}::test_saved_tensor_hooks_of_the_users_own_apply_to_the_plain_loop_too",
    ),
    Mutant(
        "audit-new-program",
        "engine/synchronous/verifier.py",
        "raise NewProgram(*refusal)",
        "pass",
        f"{TIMING}::test_a_line_that_runs_for_the_first_time_is_audited_before_its_batch_counts",
    ),
    Mutant(
        "audit-new-program-over-fsdp",
        "engine/synchronous/verifier.py",
        "self._new_program = refusal",
        "pass",
        f"{RANKS}::test_over_fsdp_a_fault_or_a_new_program_on_one_rank_does_not_count",
    ),
    Mutant(
        "audit-new-module",
        "waves/program.py",
        "if new_ids := modules.keys() - self._module_ids:",
        "if new_ids := set():",
        f"{TIMING}::test_a_module_that_is_called_for_the_first_time_is_audited_but_another_expert_is_not",
    ),
    Mutant(
        "audit-program-is-known",
        "waves/program.py",
        "return Refusal(Code.LOSS_CHANGED, text, Feature.PLAN, Scope.THIS_BATCH)",
        "return None",
        f"{TIMING}::test_a_line_that_runs_for_the_first_time_is_audited_before_its_batch_counts",
    ),
    Mutant(
        "audit-recomputation",
        "engine/synchronous/budget/planner.py",
        "if Feature.RECOMPUTATION in retry.refusals:",
        "if False:",
        f"{FAULTS}::test_a_budget_that_needs_a_wrong_recomputation_is_refused",
    ),
    Mutant(
        "audit-difference",
        "engine/synchronous/audit/auditor.py",
        "if not is_rounding:",
        "if False:",
        f"{FAULTS}::test_outputs_are_compared_at_real_tokens",
    ),
    Mutant(
        "audit-inconclusive-after-a-mismatch",
        "engine/synchronous/audit/auditor.py",
        "self._fail(self._suspect.of(features[0]))",
        "pass",
        f"{FAULTS}::test_after_a_mismatch_only_a_pass_lets_a_feature_stay",
    ),
    Mutant(
        "audit-full-disk",
        "engine/synchronous/audit/spilling.py",
        "        self.require_complete()\n",
        "",
        f"{LIMITS}::test_a_small_disk_makes_it_audit_fewer_samples",
    ),
]
