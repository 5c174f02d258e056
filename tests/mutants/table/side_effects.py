"""Mutants of what makes a side effect happen once, and of what keeps a trial from harming the run."""

from ..mutant import Mutant

LOSS_STATE = "tests/safety/state/test_loss_state.py"
ONCE = f"{LOSS_STATE}::test_a_side_effect_happens_once_for_each_batch"
EDITED = "tests/engine/runner/attempts/test_edited_batches.py"
RANDOM = "tests/safety/checks/test_random_branches.py"
ODD = "tests/engine/runner/audit/test_odd_batches.py"

MUTANTS = [
    Mutant(
        "random-data",
        "safety/checks/probe.py",
        "self._start is None and sandbox.has_random_data()",
        "False",
        "tests/safety/checks/test_random_data.py::test_a_whole_batch_that_skips_draws_the_plain_loops_numbers",
    ),
    Mutant(
        "state-after-check",
        "safety/checks/probe.py",
        "self._device, self._loss,",
        "self._device, None,",
        f"{ONCE}[closure_variable]",
    ),
    Mutant(
        "state-between-forwards",
        "safety/checks/probe.py",
        "for state in self._start or ():",
        "for state in ():",
        f"{LOSS_STATE}::test_each_call_in_the_first_batch_finds_the_same_state",
    ),
    Mutant(
        "state-after-audit",
        "engine/runner/audit/runs.py",
        "device, workspace.options.loss,",
        "device, None,",
        f"{ONCE}[closure_variable]",
    ),
    Mutant(
        "state-after-measurement",
        "engine/runner/budget/meter.py",
        "self._device, self._options.loss,",
        "self._device, None,",
        f"{LOSS_STATE}::test_under_a_budget_only_the_microbatches_leave_their_side_effects_and_the_user_is_told",
    ),
    Mutant(
        "state-after-attempt",
        "safety/state/saved_state.py",
        "self.loss_state.restore()",
        "pass",
        f"{ONCE}[closure_variable]",
    ),
    Mutant(
        "state-written-tensor",
        "safety/checks/operator_observer.py",
        "self._loss_state.holds(key)",
        "False",
        f"{ONCE}[running_center]",
    ),
    Mutant(
        "state-in-microbatches",
        "optimizations/microbatches/splitter.py",
        "if verdict.refusal or not evidence.weightings:",
        "if not evidence.weightings:",
        f"{ONCE}[appended_list]",
    ),
    Mutant(
        "state-under-budget",
        "optimizations/microbatches/splitter.py",
        "self._note_side_effect(verdict, request)",
        "pass",
        f"{LOSS_STATE}::test_under_a_budget_only_the_microbatches_leave_their_side_effects_and_the_user_is_told",
    ),
    Mutant(
        "state-iterator",
        "engine/runner/choosing/chooser.py",
        "return self._against_repeated_calls()",
        "return None",
        f"{LOSS_STATE}::test_a_loss_that_uses_an_iterator_is_called_once_for_each_batch_after_one_warning[count]",
    ),
    Mutant(
        "batch-of-audit",
        "engine/runner/attempts/precautions.py",
        "Risk.NONE if ddp_call is DdpCall.IN_FORWARD else",
        "Risk.NONE if not bypasses_ddp else",
        f"{EDITED}::test_an_audited_batch_is_edited_once[second wave alone-rescaling]",
    ),
    Mutant(
        "batch-containers",
        "devices/batches.py",
        "enters=_is_batch, copies=True",
        "enters=_is_batch",
        f"{EDITED}::test_a_list_without_tensors_is_edited_once_in_a_batch_that_skips",
    ),
    Mutant(
        "random-branch",
        "safety/checks/probe.py",
        "self._start is None and sandbox.random_branches.is_found",
        "False",
        f"{RANDOM}::test_a_batch_whose_forward_reads_a_random_number_stays_whole[scalar]",
    ),
    Mutant(
        "audit-empty-text",
        "engine/runner/audit/records.py",
        'traits.add("a text without tokens")',
        "pass",
        f"{ODD}::test_an_empty_text_is_audited_although_a_frozen_encoder_shows_no_gradient_at_its_padding[right]",
    ),
    Mutant(
        "audit-cutting-slice",
        "safety/checks/operator_observer.py",
        "self.calls.add(cutting)",
        "pass",
        f"{ODD}::test_a_slice_is_audited_when_it_first_cuts[dim]",
    ),
    Mutant(
        "audit-metric-in-16-bits",
        "engine/runner/audit/baseline.py",
        " and result not in (GRADIENT, LOSS)",
        "",
        "tests/engine/runner/audit/test_faults.py::test_a_metric_in_16_bits_does_not_excuse_a_wrong_gradient",
    ),
    Mutant(
        "attention-written-saved-mask",
        "optimizations/kernels/attention.py",
        "any(was_written() for was_written in self._saved_masks)",
        "False",
        "tests/optimizations/kernels/test_attention.py::test_a_mask_that_is_written_after_the_call_costs_only_the_kernel",
    ),
    Mutant(
        "late-collective",
        "engine/runner/attempts/attempt_verifier.py",
        "raise Refused(*_COMMUNICATES)",
        "was_called = False",
        "tests/engine/synchronous/ranks/test_collectives.py::test_a_metric_that_is_reduced_every_third_step[whole]",
    ),
    Mutant(
        "gpu-asserts",
        "safety/checks/sandbox.py",
        "assert_on_host(func, types, args, kwargs)",
        "pass",
        "tests/safety/checks/test_device_asserts.py::test_outliers_at_the_padding_do_not_reach_a_binary_cross_entropy",
    ),
    Mutant(
        "state-begins-later",
        "engine/runner/attempts/forward_verification.py",
        "self._verdict.is_new_side_effect(bool(variable))",
        "False",
        "tests/safety/state/test_loss_state.py::test_logging_that_begins_later_happens_once_for_each_batch",
    ),
    Mutant(
        "state-hook-with-variable",
        "safety/state/loss_state.py",
        "if has_changed:",
        "if False:",
        "tests/safety/state/test_loss_state.py::test_a_hook_behind_a_flag_is_registered_once[0-variable]",
    ),
    Mutant(
        "state-hook-with-attribute",
        "safety/state/module_changes.py",
        "remove_users_hooks(self._tree.parameters, self._first_hook)",
        "pass",
        "tests/safety/state/test_loss_state.py::test_a_hook_behind_a_flag_is_registered_once[0-module]",
    ),
    Mutant(
        "state-compared",
        "engine/runner/audit/runs.py",
        "if skips_in_one_call else {}",
        "if False else {}",
        "tests/safety/state/test_loss_state.py::test_state_that_reads_the_padding_keeps_all_tokens[in a dict]",
    ),
    Mutant(
        "state-verified",
        "engine/runner/attempts/attempt_verifier.py",
        "self._verification.require_known_side_effects()",
        "pass",
        "tests/safety/state/test_loss_state.py::test_logging_that_begins_later_happens_once_for_each_batch",
    ),
]
