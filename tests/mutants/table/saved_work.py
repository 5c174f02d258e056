"""Mutants of the conditions under which a check, an audit or an update leaves work out."""

from ..mutant import Mutant

REAL_RUN = "tests/engine/runner/audit/test_real_run.py"
USED_ROWS = "tests/engine/synchronous/update/test_used_rows.py"

MUTANTS = [
    Mutant(
        "real-run-differs",
        "engine/runner/audit/real_run.py",
        "return None\n        difference = baseline.difference(attempt, found)",
        "found = reference.outcome\n        difference = baseline.difference(attempt, found)",
        f"{REAL_RUN}::test_a_real_attempt_that_differs_is_undone",
    ),
    Mutant(
        "real-run-watched",
        "engine/runner/audit/auditor.py",
        "and not self._auditor.is_watched",
        "",
        f"{REAL_RUN}::test_a_program_that_asks_whether_a_call_counts_gets_no_outliers_in_that_call",
    ),
    Mutant(
        "real-run-returns",
        "engine/runner/audit/real_run.py",
        "conduct.returns_features or ",
        "",
        f"{REAL_RUN}::test_logits_that_outlive_the_call_hold_no_outliers[returned]",
    ),
    Mutant(
        "real-run-keeps",
        "engine/runner/audit/real_run.py",
        " or keeps_numbers(reference.outcome)",
        "",
        f"{REAL_RUN}::test_logits_that_outlive_the_call_hold_no_outliers[kept]",
    ),
    Mutant(
        "real-run-alarm",
        "engine/runner/audit/real_run.py",
        "changed.keys() != reference.outcome.state.keys()",
        "False",
        f"{REAL_RUN}::test_an_alarm_that_only_the_outliers_set_off_does_not_count",
    ),
    Mutant(
        "real-run-sandbox",
        "engine/runner/audit/real_run.py",
        " or conduct.needs_sandbox",
        "",
        f"{REAL_RUN}::test_a_write_that_only_the_sandbox_undoes_happens_once",
    ),
    Mutant(
        "real-run-image-bits",
        "engine/runner/audit/real_run.py",
        "context.number == 0",
        "True",
        f"{REAL_RUN}::test_an_audit_of_a_later_batch_leaves_the_bits_of_a_convolutional_network",
    ),
    Mutant(
        "real-run-ranks",
        "engine/runner/audit/real_run.py",
        "has_other_ranks() or model.communicates",
        "False",
        f"{REAL_RUN}::test_a_rank_repeats_no_real_attempt_whose_collectives_the_others_may_have_met",
    ),
    Mutant(
        "real-run-budget",
        "engine/runner/audit/real_run.py",
        "choice.room is not None",
        "False",
        f"{REAL_RUN}::test_a_budget_has_no_room_for_the_comparison_beside_a_step",
    ),
    Mutant(
        "real-run-edited-batch",
        "engine/runner/audit/real_run.py",
        "not choice.is_verified and choice.ledger is None",
        "False",
        f"{REAL_RUN}::test_an_attempt_that_could_not_be_undone_is_not_the_compared_one[edited batch]",
    ),
    Mutant(
        "real-run-accumulates",
        "engine/runner/audit/real_run.py",
        "context.accumulates and not choice.is_verified",
        "False",
        f"{REAL_RUN}::test_an_attempt_that_could_not_be_undone_is_not_the_compared_one[earlier gradient]",
    ),
    Mutant(
        "real-run-outside-tensor",
        "engine/runner/audit/real_run.py",
        "len(reference.trained) > len(model.parameters)",
        "False",
        f"{REAL_RUN}::test_an_attempt_that_could_not_be_undone_is_not_the_compared_one[outside tensor]",
    ),
    Mutant(
        "real-run-gpu",
        "engine/runner/audit/real_run.py",
        'model.device.type != "cpu"',
        "False",
        "tests/engine/synchronous/test_gpu.py::test_the_stand_ins_of_an_audit_stay_in_the_sandbox_that_catches_assertions",
    ),
    Mutant(
        "whole-batch-terms",
        "optimizations/microbatches/matching.py",
        "require_same_terms(whole, [part.terms for part in parts if part.terms], is_trimmed=bool(evidence.sides))",
        "return evidence",
        f"{REAL_RUN}::test_what_only_the_whole_batch_does_is_found_even_if_the_values_match"
        "[with_faint_term_in_large_batches]",
    ),
    Mutant(
        "whole-batch-trace",
        "engine/runner/audit/baseline.py",
        " and reference.conduct.leaves_no_trace",
        "",
        f"{REAL_RUN}::test_what_only_the_whole_batch_does_is_found_even_if_the_values_match"
        "[with_draw_in_large_batches]",
    ),
    Mutant(
        "whole-batch-unaudited",
        "engine/runner/audit/auditor.py",
        "if choice.awaits_whole_batch:",
        "if False:",
        f"{REAL_RUN}::test_the_check_is_completed_if_the_audit_cannot_be_made",
    ),
    Mutant(
        "used-rows-moments",
        "engine/synchronous/update/used_rows.py",
        "_few_nonzero_rows(tensors))",
        "_few_nonzero_rows(tensors[:2]))",
        f"{USED_ROWS}::test_a_state_that_is_edited_unseen_by_torch_is_respected[exp_avg_sq]",
    ),
    Mutant(
        "used-rows-coupled-decay",
        "engine/synchronous/update/used_rows.py",
        'not group.get("decoupled_weight_decay")',
        "False",
        f"{USED_ROWS}::test_it_has_the_same_bits_or_is_dense[coupled-decay]",
    ),
    Mutant(
        "used-rows-full-counter",
        "engine/synchronous/update/used_rows.py",
        "has_finished or ",
        "",
        f"{USED_ROWS}::test_a_table_learns_after_its_step_counter_has_stopped_growing",
    ),
    Mutant(
        "used-rows-kept-pages",
        "devices/zeros.py",
        "if as_bytes.amax():",
        "if False:",
        f"{USED_ROWS}::test_new_moments_are_zero_whatever_their_memory_held_and_spare_its_neighbours[True]",
    ),
    Mutant(
        "used-rows-held-gradient",
        "devices/zeros.py",
        " or not is_only_user_of_storage(gradient)",
        "",
        f"{USED_ROWS}::test_the_memory_of_the_gradient_is_used_again_unless_others_know_it[user]",
    ),
]
