"""Mutants of the operators that skip tokens, share prefixes, chunk heads or change the layout."""

from ..mutant import Mutant

MODE = "optimizations/skipping/mode.py"
BOUNDARIES = "optimizations/skipping/boundaries.py"
DEFERRED = "optimizations/skipping/deferred.py"
POSTPONED = "optimizations/skipping/postponed.py"
ROWS = "optimizations/skipping/rows.py"
OPERATORS = "optimizations/skipping/operators.py"
ARGUMENTS = "optimizations/skipping/arguments.py"
PREFIXES = "optimizations/skipping/prefixes.py"
LAYOUTS = "batch/layouts.py"
FUSED = "optimizations/skipping/fused.py"
HEADS = "optimizations/skipping/heads.py"
DROPOUT = "optimizations/kernels/dropout.py"
MIRROR = "optimizations/skipping/mirror.py"
TENSORS = "_utils/_torch/tensors.py"


GPU_TESTS = "tests/engine/synchronous/test_gpu.py"
OPERATOR_GUARDS = "tests/optimizations/skipping/test_operator_guards.py"
OUTSIDE_CODE_TESTS = "tests/optimizations/skipping/test_outside_code.py"
PREFIX_GUARDS = "tests/optimizations/skipping/test_prefix_guards.py"
REPLAYS_TESTS = "tests/optimizations/skipping/test_replays.py"
SKIPPING_GUARDS = "tests/optimizations/skipping/test_guards.py"
SKIPPING_TESTS = "tests/optimizations/skipping/test_skipping.py"
SKIPPING_TOGETHER_TESTS = "tests/optimizations/skipping/test_skipping_together.py"

MUTANTS = [
    Mutant(
        "mode-saved-tensor-hooks",
        MODE,
        "self.ledger.note(Code.RECOMPUTES,",
        "(Code.RECOMPUTES,",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[saved-tensor hooks]",
    ),
    Mutant(
        "mode-data-of-activation",
        MODE,
        "self.ledger.note(Code.HOOK,",
        "(Code.HOOK,",
        f"{SKIPPING_TESTS}::test_a_write_through_data_keeps_all_tokens",
    ),
    Mutant(
        "mode-hook-on-prefix",
        MODE,
        'self._require_unshared(args[0], "a hook',
        '(args[0], "a hook',
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[gradient hook]",
    ),
    Mutant(
        "mode-shared-prefix",
        MODE,
        "self.ledger.note(Code.DIFFERENT_PREFIXES, reason, PREFIXES)",
        "(Code.DIFFERENT_PREFIXES, reason, PREFIXES)",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[gradient hook]",
    ),
    Mutant(
        "mode-dropout-on-prefix",
        MODE,
        'self._require_unshared(values, "the model has',
        '(values, "the model has',
        f"{PREFIX_GUARDS}::test_each_sample_draws_its_own_dropout_mask[layer]",
    ),
    Mutant(
        "mode-attention-dropout-on-prefix",
        MODE,
        'self._require_unshared(args[0], "the model has',
        '(args[0], "the model has',
        f"{PREFIX_GUARDS}::test_each_sample_draws_its_own_dropout_mask[attention]",
    ),
    Mutant(
        "mode-own-backward",
        MODE,
        'self.ledger.stop(Code.OWN_BACKWARD, "the loss function runs a backwar',
        '(Code.OWN_BACKWARD, "the loss function runs a backwar',
        f"{REPLAYS_TESTS}::test_the_masks_are_the_plain_loops[after_a_backward_of_its_own-only the fast dropout]",
    ),
    Mutant(
        "mode-replayed-masks",
        MODE,
        "partial(self.ledger.forgo, Code.RANDOM_NUMBERS, REPLAYS, DROPOUT)",
        "lambda: None",
        f"{REPLAYS_TESTS}::test_the_masks_are_the_plain_loops[seeded-only the fast dropout]",
    ),
    Mutant(
        "mode-custom-function-on-prefix",
        "optimizations/skipping/lineage.py",
        "self.mark(output, Descent(layout.unshared or layout, placement))",
        "self.mark(output, Descent(layout, placement))",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[custom function]",
    ),
    Mutant(
        "mode-deferring-under-hooks",
        MODE,
        "has_own_hooks = saved_tensor_hooks() == self._scope.hooks",
        "has_own_hooks = True",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[layer under saved-tensor hooks]",
    ),
    Mutant(
        "mode-kept-by-hook",
        BOUNDARIES,
        "garbage collector\n            self._scope.flush()",
        "garbage collector\n            pass",
        f"{SKIPPING_TESTS}::test_outputs_and_what_hooks_keep_have_the_plain_values",
    ),
    Mutant(
        "mode-compiled-function",
        BOUNDARIES,
        "noticing_compiled_calls(self.ledger.note_compiled_call)",
        "noticing_compiled_calls(lambda: None)",
        f"{OUTSIDE_CODE_TESTS}::test_a_model_without_tokens_repeats_one_batch_and_then_keeps_torchs_dropout",
    ),
    Mutant(
        "deferred-freed-weight",
        POSTPONED,
        "raise Refused(",
        "Refused(",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[freed weight]",
    ),
    Mutant(
        "deferred-changed-operand",
        POSTPONED,
        "self._ledger.note(",
        "(",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[written operand]",
    ),
    Mutant(
        "deferred-thawed-weight",
        POSTPONED,
        " or tensor.requires_grad != requires_grad",
        "",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[thawed weight]",
    ),
    Mutant(
        "deferred-written-packed-matrix",
        ROWS,
        "[values] if self.layout.is_full else ()",
        "()",
        f"{SKIPPING_GUARDS}::test_a_write_to_unpadded_tokens_does_not_reach_an_operator_from_before_it",
    ),
    Mutant(
        "deferred-grad-mode",
        POSTPONED,
        "torch.set_grad_enabled(has_gradients),",
        "",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[operator without gradients]",
    ),
    Mutant(
        "deferred-different-prefix",
        ROWS,
        "ledger.note(Code.DIFFERENT_PREFIXES, text, PREFIXES)",
        "(Code.DIFFERENT_PREFIXES, text, PREFIXES)",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[different activations]",
    ),
    Mutant(
        "deferred-gradient-at-padding",
        ROWS,
        "partial(ledger.note_read, layout.name)",
        "lambda: None",
        f"{SKIPPING_TESTS}::test_a_loss_that_begins_to_read_padding_is_repeated_with_all_tokens",
    ),
    Mutant(
        "deferred-outliers",
        ROWS,
        "write_stand_ins(ledger.stand_ins, dense, layout)",
        "pass",
        f"{SKIPPING_TESTS}::test_a_maximum_that_the_padding_has_not_won_yet_keeps_all_tokens",
    ),
    Mutant(
        "deferred-written-storage",
        DEFERRED,
        "self._dense is not None and self.is_written",
        "False",
        f"{OPERATOR_GUARDS}::test_a_write_through_a_view_reaches_the_packed_rows",
    ),
    Mutant(
        "deferred-unseen-operator",
        DEFERRED,
        'raise Refused(Code.HIDDEN_CODE, f"{func} is called from co',
        'Refused(Code.HIDDEN_CODE, f"{func} is called from co',
        f"{SKIPPING_GUARDS}::test_the_check_keeps_all_tokens[unseen operator]",
    ),
    Mutant(
        "operators-written-selection",
        OPERATORS,
        " or version_of(selection) for storage",
        " for storage",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[written selection]",
    ),
    Mutant(
        "operators-write-after-selection",
        OPERATORS,
        "storage.is_written or",
        "",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[write after the selection]",
    ),
    Mutant(
        "operators-square-batch",
        "optimizations/skipping/placement.py",
        "order[first], order[second] = order[second], order[first]",
        "pass",
        f"{SKIPPING_TOGETHER_TESTS}::test_a_square_batch[True]",
    ),
    Mutant(
        "operators-write-behind-view-of-prefix",
        OPERATORS,
        "self._require_unshared(args[0], reason)",
        "pass",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[write behind a view]",
    ),
    Mutant(
        "operators-write-through-view-of-prefix",
        OPERATORS,
        "self.ledger.note(Code.DIFFERENT_PREFIXES, reason, PREFIXES)",
        "(Code.DIFFERENT_PREFIXES, reason, PREFIXES)",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[write through a view]",
    ),
    Mutant(
        "operators-stale-packed-rows",
        "optimizations/skipping/token_wise.py",
        "return version_of(tensor), tensor",
        "return tensor",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[write between two layers]",
    ),
    Mutant(
        "operators-bias-for-each-token",
        OPERATORS,
        "bias.dim() > 1",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[bias for each token]",
    ),
    Mutant(
        "operators-activation-in-place",
        ARGUMENTS,
        "option is True",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[activation in place]",
    ),
    Mutant(
        "operators-operand-for-each-token",
        ARGUMENTS,
        "option.dim() > 1",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[exponent for each token]",
    ),
    Mutant(
        "operators-norm-over-tokens",
        ARGUMENTS,
        "func in NORMS and len(options[0]) != 1",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[norm over a text]",
    ),
    Mutant(
        "operators-named-operand",
        "optimizations/skipping/token_wise.py",
        "any(isinstance(option, Tensor) for option in kwargs.values())",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[named operand]",
    ),
    Mutant(
        "operators-broadcast-operand",
        "optimizations/skipping/token_wise.py",
        "activation.shape[:-1] != deferred.tokens or",
        "",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[broadcast residual]",
    ),
    Mutant(
        "operators-different-layouts",
        "optimizations/skipping/token_wise.py",
        " or operand.source.layout is not layout",
        "",
        f"{OPERATOR_GUARDS}::test_two_encodings_with_different_padding_are_not_added_row_by_row",
    ),
    Mutant(
        "operators-reduction-over-tokens",
        ARGUMENTS,
        " or dim != -1",
        "",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[softmax over a text]",
    ),
    Mutant(
        "operators-regrouped-features",
        "optimizations/skipping/token_wise.py",
        "not values.source.layout.fits(shape)",
        "False",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[features that are regrouped]",
    ),
    Mutant(
        "operators-view-without-gradients",
        "optimizations/skipping/token_wise.py",
        "if values.requires_grad and not torch.is_grad_enabled():",
        "if False:",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[view without gradients]",
    ),
    Mutant(
        "operators-slice-without-gradients",
        OPERATORS,
        " and not stops_gradient",
        "",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[slice without gradients]",
    ),
    Mutant(
        "operators-selected-feature",
        ARGUMENTS,
        "if not is_full_slice(index[-1]):",
        "if False:",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[one feature]",
    ),
    Mutant(
        "operators-ellipsis",
        ARGUMENTS,
        "item is Ellipsis or",
        "",
        f"{OPERATOR_GUARDS}::test_an_operator_that_is_not_token_wise_is_left_to_torch[ellipsis]",
    ),
    Mutant(
        "operators-selected-padding",
        OPERATORS,
        "not self._are_real(layout, positions)",
        "False",
        f"{OPERATOR_GUARDS}::test_flattened_padding_is_not_read_from_the_token_that_stands_for_it",
    ),
    Mutant(
        "operators-labelled-padding",
        OPERATORS,
        "not self._are_real(layout, labelled)",
        "False",
        f"{OPERATOR_GUARDS}::test_padding_is_not_read_from_the_token_that_stands_for_it[labelling_padding]",
    ),
    Mutant(
        "operators-selection-by-activations",
        OPERATORS,
        "self._rankings.require_no_filler(item, self.lineage.layout(item))",
        "pass",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[selection by activations]",
    ),
    Mutant(
        "operators-ranking",
        "optimizations/skipping/reads.py",
        "self.require_no_filler(values, layout)",
        "pass",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[ranking]",
    ),
    Mutant(
        "operators-filler",
        "optimizations/skipping/reads.py",
        "self._ledger.note(Code.READS_PADDING, text)",
        "(Code.READS_PADDING, text)",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[ranking]",
    ),
    Mutant(
        "prefixes-some-samples",
        PREFIXES,
        "if not has_samples_first or not _may_have_samples(layout, result):",
        "if False:",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[some of the samples in a sum]",
    ),
    Mutant(
        "prefixes-unshared-operand",
        PREFIXES,
        "told its samples apart\n        return False",
        "told its samples apart\n        return True",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[unshared operand]",
    ),
    Mutant(
        "prefixes-constant-operand",
        PREFIXES,
        "return _has_same_entries(layout, operand)",
        "return True",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[constant for each sample]",
    ),
    Mutant(
        "prefixes-trained-operand",
        PREFIXES,
        "operand.stride(0) == 0",
        "True",
        f"{PREFIX_GUARDS}::test_samples_that_begin_to_differ_get_their_own_gradient[trained operand for each sample]",
    ),
    Mutant(
        "layouts-other-ids",
        LAYOUTS,
        " if ids.equal(field)]",
        " if ids.shape == field.shape]",
        f"{OPERATOR_GUARDS}::test_other_ids_of_the_same_shape_do_not_get_the_padding_of_the_batch",
    ),
    Mutant(
        "layouts-padding-id-in-text",
        LAYOUTS,
        "not (field[real] == fill).any()",
        "True",
        f"{OPERATOR_GUARDS}::test_an_id_that_real_tokens_have_does_not_show_the_padding",
    ),
    Mutant(
        "layouts-empty-row",
        LAYOUTS,
        " and real.any(1).all()",
        "",
        f"{OPERATOR_GUARDS}::test_a_row_of_padding_ids_is_not_taken_for_an_empty_text",
    ),
    Mutant(
        "layouts-interrupted-prefix",
        "batch/sharing.py",
        ".cumprod(1)",
        "",
        f"{PREFIX_GUARDS}::test_equal_tokens_after_a_difference_are_no_prefix",
    ),
    Mutant(
        "fused-hook",
        FUSED,
        'raise Refused(Code.HOOK, "a hook sees the gradient of a fu',
        'Refused(Code.HOOK, "a hook sees the gradient of a fu',
        f"{OPERATOR_GUARDS}::test_a_fused_head_that_is_hooked_is_not_postponed",
    ),
    Mutant(
        "fused-changed-operand",
        FUSED,
        "self._context.verify()",
        "pass",
        f"{OPERATOR_GUARDS}::test_a_fused_head_does_not_read_labels_that_were_written_after_its_call",
    ),
    Mutant(
        "heads-class-weights",
        HEADS,
        'options["weight"] is None and',
        "",
        f"{OPERATOR_GUARDS}::test_chunks_of_a_frozen_head_leave_out_nothing_of_the_loss[class weights]",
    ),
    Mutant(
        "heads-label-smoothing",
        HEADS,
        'not options["label_smoothing"] and',
        "",
        f"{OPERATOR_GUARDS}::test_chunks_of_a_frozen_head_leave_out_nothing_of_the_loss[label smoothing]",
    ),
    Mutant(
        "heads-operators-after-head",
        HEADS,
        "if len(steps) > 1:",
        "if False:",
        f"{OPERATOR_GUARDS}::test_chunks_of_a_frozen_head_leave_out_nothing_of_the_loss[capped scores]",
    ),
    Mutant(
        "dropout-attention-options",
        DROPOUT,
        "any(others.values())",
        "False",
        f"{OPERATOR_GUARDS}::test_attention_with_grouped_queries_is_left_to_torch",
    ),
    Mutant(
        "mirror-stale-copy",
        MIRROR,
        "partial(self._ledger.note, Code.HIDDEN_CODE, text)",
        "partial(str, text)",
        f"{GPU_TESTS}::test_a_write_that_only_the_gpu_sees_is_noticed[labels]",
    ),
    Mutant(
        "tensors-null-pointer",
        TENSORS,
        "torch._C._set_throw_on_mutable_data_ptr(wrapper)",
        "pass",
        f"{SKIPPING_GUARDS}::test_a_deferred_tensor_has_no_address",
    ),
]
