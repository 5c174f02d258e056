"""Mutants of what is verified on every split batch, and of how its backwards run."""

from ..mutant import Mutant

VERIFICATION = "engine/runner/attempts/forward_verification.py"
COEFFICIENTS = "optimizations/microbatches/coefficients.py"
OUTPUTS = "optimizations/microbatches/merging.py"
PADDING = "batch/padding.py"
MODULE_STATE = "safety/state/module_changes.py"
GRAPH = "model/graph.py"
WEIGHT_GRADIENTS = "waves/weight_gradients.py"
RETRY = "optimizations/microbatches/retry.py"
SNAPSHOT = "safety/state/snapshot.py"

BACKWARD_GUARDS = "tests/waves/test_backward_guards.py"
ENGINE_GUARDS = "tests/engine/runner/choosing/test_guards.py"
EVERY_BATCH_TESTS = "tests/optimizations/microbatches/test_every_batch.py"
GPU_TESTS = "tests/engine/synchronous/test_gpu.py"
PLATFORMS_TESTS = "tests/compat/test_platforms.py"
RECHECK_GUARDS = "tests/optimizations/microbatches/test_recheck_guards.py"
SKIPPING_GUARDS = "tests/optimizations/skipping/test_guards.py"
SPLITTING_GUARDS = "tests/optimizations/microbatches/test_guards.py"
TERM_GUARDS = "tests/optimizations/microbatches/test_term_guards.py"
UNDOING_TESTS = "tests/engine/runner/attempts/test_undoing.py"

MUTANTS = [
    Mutant(
        "verification-changed-state",
        VERIFICATION,
        "changed := self._state.changed(by_value",
        "changed := False and self._state.changed(by_value",
        f"{UNDOING_TESTS}::test_state_is_left_as_the_plain_loop_leaves_it[1-options1-True-in place]",
    ),
    Mutant(
        "verification-changed-values",
        VERIFICATION,
        "by_value=is_last",
        "by_value=False",
        f"{UNDOING_TESTS}::test_state_is_left_as_the_plain_loop_leaves_it[1-options1-True-data]",
    ),
    Mutant(
        "verification-changed-values-on-gpu",
        VERIFICATION,
        "partial(_refuse_change, change.name)",
        "lambda: None",
        f"{ENGINE_GUARDS}::test_microbatches_notice_a_write_that_only_the_gpu_sees",
    ),
    Mutant(
        "verification-stay-whole",
        VERIFICATION,
        "raise Refused(Code.CHANGES_STATE, _describe_change(name), ",
        "Refused(Code.CHANGES_STATE, _describe_change(name), ",
        f"{UNDOING_TESTS}::test_state_is_left_as_the_plain_loop_leaves_it[1-options1-True-attribute]",
    ),
    Mutant(
        "verification-new-operator",
        VERIFICATION,
        "require_checked_operators(graph,",
        "(graph,",
        f"{RECHECK_GUARDS}::test_a_change_between_two_checks_is_repeated_whole[with_a_new_operator]",
    ),
    Mutant(
        "verification-coefficients",
        VERIFICATION,
        "self._coefficients.verify(result)",
        "pass",
        f"{RECHECK_GUARDS}::test_a_new_factor_is_confirmed_before_it_counts",
    ),
    Mutant(
        "verification-changed-buffer",
        VERIFICATION,
        "changed := self._state.changed_buffer(waits=False, counts_statistics=False)",
        'changed := ""',
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[buffer's data]",
    ),
    Mutant(
        "verification-changed-buffer-on-gpu",
        VERIFICATION,
        "partial(fail_later, Code.CHANGES_STATE, _describe_change(change.name))",
        "lambda: None",
        f"{GPU_TESTS}::test_a_write_that_only_the_gpu_sees_is_noticed[buffer]",
    ),
    Mutant(
        "verification-gradient-at-padding",
        VERIFICATION,
        "raise Refused(Code.READS_PADDING, READS_PADDING)",
        "return",
        f"{ENGINE_GUARDS}::test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors[microbatches]",
    ),
    Mutant(
        "verification-restored-modules",
        "safety/state/saved_state.py",
        "self.modules.restore()",
        "pass",
        f"{UNDOING_TESTS}::test_state_is_left_as_the_plain_loop_leaves_it[1-options1-True-in place]",
    ),
    Mutant(
        "verification-named-modules",
        "safety/checks/operator_observer.py",
        "self._state.add_all(self._loss_state.modules)",
        "pass",
        f"{UNDOING_TESTS}::test_a_module_that_is_called_through_a_method_is_restored[True]",
    ),
    Mutant(
        "verification-called-modules",
        VERIFICATION,
        "nullcontext() if self._is_compiled else self._state",
        "nullcontext() if True else self._state",
        f"{UNDOING_TESTS}::test_a_module_that_no_check_has_seen_is_restored_too",
    ),
    Mutant(
        "verification-error-of-microbatch",
        RETRY,
        "return is_due_to_the_loss(error) and",
        "return False and",
        f"{UNDOING_TESTS}::test_a_split_that_raises_is_repeated_whole[options0]",
    ),
    Mutant(
        "coefficients-other-terms-in-check",
        COEFFICIENTS,
        'raise Mismatch(Code.TERMS, "the loss has other terms in a ',
        'Mismatch(Code.TERMS, "the loss has other terms in a ',
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[other terms]",
    ),
    Mutant(
        "coefficients-batch-statistics",
        COEFFICIENTS,
        "raise Mismatch(Code.BATCH_STATISTICS, text)",
        "Mismatch(Code.BATCH_STATISTICS, text)",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[hidden statistic]",
    ),
    Mutant(
        "coefficients-elements",
        COEFFICIENTS,
        "if not whole.uses_samples or whole.elements is None:",
        "if True:",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[pairs]",
    ),
    Mutant(
        "coefficients-missing-count",
        COEFFICIENTS,
        "if count is None:",
        "if False:",
        f"{TERM_GUARDS}::test_a_loss_must_go_on_reporting_its_count",
    ),
    Mutant(
        "coefficients-other-terms",
        COEFFICIENTS,
        "if result.terms.kinds != form.kinds:",
        "if False:",
        f"{TERM_GUARDS}::test_a_term_may_not_become_another_kind_with_the_same_coefficient",
    ),
    Mutant(
        "coefficients-empty-microbatch",
        COEFFICIENTS,
        'raise Refused(Code.NO_TARGETS, "a microbatch without targe',
        'Refused(Code.NO_TARGETS, "a microbatch without targe',
        f"{TERM_GUARDS}::test_a_microbatch_that_counts_for_nothing_must_add_nothing",
    ),
    Mutant(
        "coefficients-checked-scales",
        COEFFICIENTS,
        "self._require_checked(scales,",
        "(scales,",
        f"{TERM_GUARDS}::test_new_weights_of_the_terms_need_a_check",
    ),
    Mutant(
        "coefficients-different-divisors",
        COEFFICIENTS,
        "_are_close(scales, self._first_scales,",
        "_are_close(scales, scales,",
        f"{TERM_GUARDS}::test_a_microbatch_like_the_checked_ones_passes_until_one_has_another_divisor",
    ),
    Mutant(
        "coefficients-clamped-count",
        COEFFICIENTS,
        "raise Refused(Code.NO_TARGETS, text, scope=Scope.THIS_BATC",
        "Refused(Code.NO_TARGETS, text, scope=Scope.THIS_BATC",
        f"{TERM_GUARDS}::test_a_divisor_of_one_may_be_a_clamped_count[tensor]",
    ),
    Mutant(
        "coefficients-clamped-python-count",
        COEFFICIENTS,
        "term.ones + term.python_ones > constant_ones",
        "term.ones > constant_ones",
        f"{TERM_GUARDS}::test_a_divisor_of_one_may_be_a_clamped_count[integer]",
    ),
    Mutant(
        "coefficients-infinite-factor",
        COEFFICIENTS,
        "not all(map(math.isfinite, scales))",
        "False",
        f"{TERM_GUARDS}::test_a_factor_must_be_finite_even_if_it_may_change",
    ),
    Mutant(
        "coefficients-new-weights",
        COEFFICIENTS,
        "is_confirmed = form.reweighs and",
        "is_confirmed = True and",
        f"{TERM_GUARDS}::test_new_weights_of_the_terms_need_a_check",
    ),
    Mutant(
        "coefficients-grown-weight",
        COEFFICIENTS,
        "if not is_confirmed:",
        "if not form.reweighs:",
        f"{TERM_GUARDS}::test_a_weight_that_follows_a_schedule_needs_a_check_when_it_has_grown_much",
    ),
    Mutant(
        "coefficients-new-factor",
        COEFFICIENTS,
        'raise Refused(Code.LOSS_RESCALED, f"{_CHANGED} now has ano',
        'Refused(Code.LOSS_RESCALED, f"{_CHANGED} now has ano',
        f"{RECHECK_GUARDS}::test_a_new_factor_is_confirmed_before_it_counts",
    ),
    Mutant(
        "outputs-unmergeable",
        OUTPUTS,
        "not all(rules[name]):",
        "False:",
        f"{SPLITTING_GUARDS}::test_the_check_keeps_the_batch_whole[median output]",
    ),
    Mutant(
        "outputs-ambiguous",
        OUTPUTS,
        'raise Refused(Code.OUTPUT, f"the check could not tell how ',
        'Refused(Code.OUTPUT, f"the check could not tell how ',
        f"{TERM_GUARDS}::test_an_output_is_not_merged_in_one_of_two_ways_that_now_disagree",
    ),
    Mutant(
        "outputs-structure",
        OUTPUTS,
        'raise Refused(Code.OUTPUT, f"the output {name!r} has a dif',
        'Refused(Code.OUTPUT, f"the output {name!r} has a dif',
        f"{TERM_GUARDS}::test_outputs_must_have_one_structure_in_all_microbatches",
    ),
    Mutant(
        "padding-column-before-the-text",
        PADDING,
        "extra_columns = 1 if self.left else 0",
        "extra_columns = 0",
        f"{RECHECK_GUARDS}::test_left_padding_keeps_the_column_that_predicts_the_first_token",
    ),
    Mutant(
        "padding-every-field",
        PADDING,
        "self.fills.items()]).any(0)",
        "self.fills.items()])[0]",
        f"{EVERY_BATCH_TESTS}::test_features_and_positions_are_verified_to_be_padding[right]",
    ),
    Mutant(
        "module-state-outside-ddp",
        MODULE_STATE,
        "raise CallsDDP(module)",
        "pass",
        f"{ENGINE_GUARDS}::test_a_ddp_module_outside_the_model_is_called_once[default]",
    ),
    Mutant(
        "module-state-filled-container",
        "model/module_contents.py",
        "if any(self._empty):",
        "if False:",
        f"{SPLITTING_GUARDS}::test_the_check_leaves_the_modules_as_they_were",
    ),
    Mutant(
        "module-state-traced-methods",
        MODULE_STATE,
        "sys.setprofile(self._trace)",
        "pass",
        f"{UNDOING_TESTS}::test_a_module_that_is_called_through_a_method_is_restored[False]",
    ),
    Mutant(
        "module-state-modules-after-check",
        "safety/state/saved_state.py",
        "self.modules.restore()",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_leaves_the_modules_as_they_were",
    ),
    Mutant(
        "module-state-random-state-after-check",
        "safety/state/saved_state.py",
        "self._random_state.restore()",
        "pass",
        f"{SPLITTING_GUARDS}::test_the_check_leaves_earlier_gradients_and_the_random_state",
    ),
    Mutant(
        "module-state-gradients-after-check",
        "safety/state/rehearsal.py",
        "stack.callback(give_gradients, parameters, take_gradients(parameters))",
        "take_gradients(parameters)",
        f"{SPLITTING_GUARDS}::test_the_check_leaves_earlier_gradients_and_the_random_state",
    ),
    Mutant(
        "graph-changed-torch",
        GRAPH,
        "self_tests.obstacle(self_tests.SECOND_WAVE)",
        '""',
        f"{PLATFORMS_TESTS}::test_one_wave_runs_where_torch_hides_saved_tensor_hooks",
    ),
    Mutant(
        "graph-python-function",
        GRAPH,
        "if name := self.python_function:",
        'if name := "":',
        f"{BACKWARD_GUARDS}::test_a_recomputation_does_not_run_beside_a_forward[function]",
    ),
    Mutant(
        "graph-saved-tensor-hooks",
        GRAPH,
        "any(map(has_hooks, self.nodes))",
        "False",
        f"{BACKWARD_GUARDS}::test_a_recomputation_does_not_run_beside_a_forward[hooks]",
    ),
    Mutant(
        "weights-python-function",
        WEIGHT_GRADIENTS,
        "if graph.python_function:",
        "if False:",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[reentrant checkpoint]",
    ),
    Mutant(
        "weights-second-use",
        WEIGHT_GRADIENTS,
        "uses[leaf] == graph.uses[leaf] and",
        "",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[second use of a weight]",
    ),
    Mutant(
        "weights-shared-transpose",
        WEIGHT_GRADIENTS,
        " and graph.uses[weight] == 1",
        "",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[second use of a transpose]",
    ),
    Mutant(
        "weights-scaled-product",
        WEIGHT_GRADIENTS,
        '(saved(node, "alpha"), saved(node, "beta")) != (1, 1)',
        "False",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[scaled product]",
    ),
    Mutant(
        "weights-computed-bias",
        WEIGHT_GRADIENTS,
        "all(leaf in graph.leaves for leaf in leaves)",
        "weight in graph.leaves",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[computed bias]",
    ),
    Mutant(
        "weights-padding-index",
        WEIGHT_GRADIENTS,
        "0 <= padding < len(weight)",
        "False",
        f"{BACKWARD_GUARDS}::test_weight_gradients_are_autograds[padding index]",
    ),
    Mutant(
        "weights-sparse",
        WEIGHT_GRADIENTS,
        ' and not saved(node, "sparse")',
        "",
        f"{BACKWARD_GUARDS}::test_what_the_direct_kernels_cannot_express_is_left_to_autograd[sparse]",
    ),
    Mutant(
        "weights-scaled-by-frequency",
        WEIGHT_GRADIENTS,
        ' and not saved(node, "scale_grad_by_freq")',
        "",
        f"{BACKWARD_GUARDS}::test_what_the_direct_kernels_cannot_express_is_left_to_autograd[scaled by frequency]",
    ),
    Mutant(
        "weights-saved-tensor-hooks",
        WEIGHT_GRADIENTS,
        "and not has_hooks(node)",
        "",
        f"{BACKWARD_GUARDS}::test_what_the_direct_kernels_cannot_express_is_left_to_autograd[saved-tensor hooks]",
    ),
    Mutant(
        "weights-gradient-hook",
        WEIGHT_GRADIENTS,
        "and not has_gradient_hooks(parameter)",
        "",
        f"{BACKWARD_GUARDS}::test_what_the_direct_kernels_cannot_express_is_left_to_autograd[gradient hook]",
    ),
    Mutant(
        "weights-dtype",
        WEIGHT_GRADIENTS,
        "parameter.dtype in (torch.float32, torch.float64)",
        "True",
        f"{BACKWARD_GUARDS}::test_what_the_direct_kernels_cannot_express_is_left_to_autograd[complex]",
    ),
]
