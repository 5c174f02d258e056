"""The guards of the tape, apart from those of single rules, which generated calls compare with torch."""

from ..mutant import Mutant


def mutant(name, file, snippet, replacement, test):
    return Mutant(f"tape-{name}", f"tape/{file}.py", snippet, replacement, f"tests/tape/{test}")


MUTANTS = [
    mutant(
        "changed-operand",
        "recording/held",
        "        if self.is_current():",
        "        if True:",
        "test_tape.py::test_a_late_read_gets_the_weights_of_the_forward[wide-through data]",
    ),
    mutant(
        "changed-facts",
        "recording/held",
        " and _facts_of(self.tensor) == self._facts",
        "",
        "test_tape.py::test_a_weight_that_was_frozen_in_the_forward_gets_no_gradient",
    ),
    mutant(
        "unseen-write",
        "recording/held",
        "result.register_hook(self._repeat_writes)",
        "pass",
        "test_tape.py::test_the_backward_of_a_late_operator_reads_an_unseen_write[True-of_real-write]",
    ),
    Mutant(
        "tape-foreign-view",
        "_utils/_torch/copy_on_write.py",
        " or num_other_users(tensor)",
        "",
        "tests/tape/test_tape.py::test_an_earlier_foreign_view_writes_the_weight_alone_and_follows_it[from_dlpack]",
    ),
    mutant(
        "settings",
        "recording/tape",
        "with entry.ambient.restored():",
        "if True:",
        "test_tape.py::test_a_replay_has_the_settings_of_the_forward",
    ),
    mutant(
        "old-weights",
        "recording/aging",
        " or not is_latest or ages[earlier] > _MAX_AGE",
        "",
        "test_tape.py::test_outputs_that_are_kept_over_updates_hold_at_most_one_old_copy_of_the_weights",
    ),
    mutant(
        "many-tapes",
        "recording/aging",
        "len(forwards) > _MAX_FORWARDS",
        "False",
        "test_tape.py::test_an_evaluation_that_collects_its_predictions_holds_few_tapes[True]",
    ),
    mutant(
        "write-to-alias",
        "operators/dispatch",
        " or not target.is_alone",
        "",
        "test_tensor.py::test_a_write_reaches_exactly_torchs_aliases[True-features]",
    ),
    mutant(
        "settling-an-alias",
        "lazy/tensor",
        " and self.is_alone",
        "",
        "test_tensor.py::test_a_write_through_numpy_reaches_a_base_that_lives",
    ),
    mutant(
        "shared-rows",
        "lazy/rows",
        "values = values.view_as(values)",
        "pass",
        "test_gradients.py::test_a_copy_that_shares_its_rows_has_a_gradient_of_its_own",
    ),
    mutant(
        "shares-of-a-gradient",
        "operators/gradients",
        "_unchanged), *pieces]",
        "_unchanged)]",
        "test_gradients.py::test_autograd_grad_adds_the_shares_of_both_graphs[both graphs]",
    ),
    mutant(
        "made-up-gradient",
        "operators/gradients",
        "and part.zeros.corrections:",
        "and False:",
        "test_gradients.py::test_so_do_the_weights_of_a_pooling[False-matmul]",
    ),
    mutant(
        "fused-logits",
        "operators/gradients",
        "bypass.is_watched.set()",
        "pass",
        "kernels/test_cross_entropy.py::test_a_penalty_on_the_gradient_of_fused_logits",
    ),
    mutant(
        "torchs-masks",
        "kernels/repeated_masks",
        " and not _RECENT.is_next_torchs()",
        "",
        "kernels/test_dropout.py::test_a_forward_that_repeats_a_transform_gets_its_masks[vjp]",
    ),
    mutant(
        "twins",
        "boundaries/checkpointing",
        "self.twin(tensor.cell) if tensor.cell in self.inputs else tensor",
        "tensor",
        "test_checkpointing.py::test_a_block_may_capture_a_lazy_tensor[True]",
    ),
    mutant(
        "random-state",
        "boundaries/reentrant",
        "torch.set_rng_state(random_state)",
        "pass",
        "test_checkpointing.py::test_the_recomputation_drops_what_the_forward_has_dropped[False-True]",
    ),
    mutant(
        "lost-gradient",
        "lazy/substitute",
        "raise LazyTensorError(cause, cls.switch)",
        "pass",
        "test_boundaries.py::test_other_code_that_would_lose_the_gradient_of_an_output_is_refused",
    ),
    mutant(
        "unseen-function",
        "lazy/substitute",
        "is_in_function() and is_held_by_torch(self)",
        "False",
        "test_boundaries.py::test_an_unseen_function_is_refused_before_a_partial_backward_can_lose_its_gradient",
    ),
    mutant(
        "repeated-mask",
        "kernels/repeated_masks",
        "draw_seed()  # so that the next mask is found too",
        "pass",
        "kernels/test_dropout.py::test_dropout_that_is_repeated_outside_a_forward_gets_the_forwards_masks[backward]",
    ),
    mutant(
        "type-in-hook",
        "entry/modules",
        "types_in_hooks.watch(hook)",
        "pass",
        "test_boundaries.py::test_a_hook_that_tests_a_type_takes_the_plain_loops_branch_without_a_replay[helper]",
    ),
    mutant(
        "replaced-operator",
        "entry/modules",
        "name := replaced_operator()",
        "name := None",
        "test_boundaries.py::test_an_operator_that_the_program_has_replaced_runs_once[Tensor-tanh]",
    ),
    mutant(
        "order-of-shares",
        "operators/shares",
        "run_after(node, [values.grad_fn for _, values in pieces])",
        "pass",
        "test_gradients.py::test_a_late_hook_sees_the_whole_gradient_once[both graphs]",
    ),
    Mutant(
        "tape-known-address",
        "_utils/_torch/copy_on_write.py",
        " or has_known_address(tensor)",
        "",
        "tests/tape/test_tape.py::"
        "test_a_weight_whose_address_was_taken_stays_there_while_outputs_outlive_its_updates[weight]",
    ),
    mutant(
        "renewed-seed",
        "kernels/repeated_masks",
        "drawn._replace(step=self._step)",
        "drawn",
        "kernels/test_dropout.py::test_a_state_that_each_step_restores_keeps_torchs_masks",
    ),
    mutant(
        "marked-weight",
        "recording/held",
        "not is_ordinary_class(type(tensor))",
        "type(tensor) not in (Tensor, nn.Parameter)",
        "test_savings.py::test_a_replay_has_the_earlier_values_of_such_weights",
    ),
]
