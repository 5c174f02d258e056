"""Mutants of what keeps a batch whole in the engine, and of how it undoes an attempt."""

from ..mutant import Mutant

MODEL = "engine/runner/model.py"
CHOOSER = "engine/runner/choosing/chooser.py"
FAST_PATHS = "engine/runner/choosing/fast_paths.py"
GRADIENT = "engine/runner/attempts/gradient.py"
ROLLBACK = "engine/runner/attempts/rollback.py"
CORRECTION = "engine/runner/ranks/correction.py"
RECOVERY = "engine/runner/attempts/recovery.py"
SHARES = "engine/runner/attempts/shares.py"
VERIFIER = "engine/runner/attempts/attempt_verifier.py"


ENGINE_GUARDS = "tests/engine/runner/choosing/test_guards.py"
FAULTS_TESTS = "tests/engine/runner/attempts/test_own_faults.py"
RECHECK_GUARDS = "tests/optimizations/microbatches/test_recheck_guards.py"
SELF_TESTS = "tests/_utils/test_self_tests.py"
SHARED_MODEL_TESTS = "tests/engine/synchronous/test_shared_model.py"
SKIPPING_GUARDS = "tests/optimizations/skipping/test_guards.py"
UNDOING_TESTS = "tests/engine/runner/attempts/test_undoing.py"

MUTANTS = [
    Mutant(
        "model-lazy-parameters",
        MODEL,
        "if self.is_lazy:",
        "if False:",
        f"{ENGINE_GUARDS}::test_lazy_parameters_are_initialized_by_the_whole_batch",
    ),
    Mutant(
        "model-several-devices",
        MODEL,
        "return Refusal(Code.SEVERAL_DEVICES,",
        "(Code.SEVERAL_DEVICES,",
        f"{ENGINE_GUARDS}::test_a_model_on_several_devices_stays_whole",
    ),
    Mutant(
        "model-gradient-hook",
        MODEL,
        "any(map(has_gradient_hooks, self.parameters))",
        "False",
        f"{ENGINE_GUARDS}::test_a_hook_that_is_added_after_the_check_gets_the_whole_batch[parameter]",
    ),
    Mutant(
        "model-backward-hook",
        MODEL,
        "any_has_backward_hooks(self.modules)",
        "False",
        f"{ENGINE_GUARDS}::test_a_hook_that_is_added_after_the_check_gets_the_whole_batch[module]",
    ),
    Mutant(
        "model-communicating-backward",
        MODEL,
        "(may_join and self.has_plain_ddp())",
        "may_join",
        f"{ENGINE_GUARDS}::test_what_ddp_cannot_reduce_in_one_late_backward_stays_whole[static graph]",
    ),
    Mutant(
        "model-training-modes",
        MODEL,
        "module.training for module in self.modules",
        "True for module in self.modules",
        f"{RECHECK_GUARDS}::test_each_training_mode_has_its_own_check",
    ),
    Mutant(
        "chooser-changed-torch",
        "engine/runner/choosing/split_chooser.py",
        "self_tests.obstacle(self_tests.MICROBATCHES)",
        '""',
        f"{SELF_TESTS}::test_a_feature_stays_off_if_its_interface_has_changed"
        "[modules_ignore_global_hooks-notice which modules are called-whole]",
    ),
    Mutant(
        "chooser-batch-norm",
        "engine/runner/choosing/split_chooser.py",
        "if refusal := self._model.batch_norm():",
        "if refusal := None:",
        f"{ENGINE_GUARDS}::test_batch_norm_keeps_the_batch_whole_even_before_it_is_used",
    ),
    Mutant(
        "chooser-known-outside-ddp",
        CHOOSER,
        "if self._model.calls_outside_ddp():\n            return Split",
        "if False:\n            return Split",
        f"{ENGINE_GUARDS}::test_a_ddp_module_outside_the_model_is_called_once[whole]",
    ),
    Mutant(
        "chooser-new-outside-ddp",
        "engine/runner/choosing/split_chooser.py",
        "_CASTS), verdict\n        if self._model.calls_outside_ddp():",
        "_CASTS), verdict\n        if False:",
        f"{ENGINE_GUARDS}::test_a_ddp_module_outside_the_model_is_called_once[microbatches]",
    ),
    Mutant(
        "chooser-final-refusal",
        "engine/runner/choosing/split_chooser.py",
        "if retry.must_stay_whole:",
        "if False:",
        f"{UNDOING_TESTS}::test_a_split_that_raises_is_repeated_whole[options1]",
    ),
    Mutant(
        "chooser-refusal-with-count",
        "engine/runner/choosing/split_chooser.py",
        "if refusal:\n            split =",
        "if verdict is None:\n            split =",
        f"{SHARED_MODEL_TESTS}::test_a_number_of_microbatches_splits_in_spite_of_batch_norm",
    ),
    Mutant(
        "fast-paths-changed-torch",
        FAST_PATHS,
        "self_tests.obstacle(self_tests.FAST_PATH)",
        '""',
        f"{SELF_TESTS}::test_a_feature_stays_off_if_its_interface_has_changed"
        "[subclasses_have_their_own_apply-intercept custom autograd functions-split trimmed]",
    ),
    Mutant(
        "reads-batch-norm",
        "optimizations/skipping/reads.py",
        'if kwargs["training"] and descent',
        "if False and descent",
        f"{SKIPPING_GUARDS}::test_batch_norm_keeps_all_tokens_even_before_it_is_used",
    ),
    Mutant(
        "gradient-shared-casts",
        GRADIENT,
        "clear_cached_weights()  # microbatches",
        "pass  # microbatches",
        f"{RECHECK_GUARDS}::test_microbatches_do_not_share_the_casts_of_the_callers_autocast",
    ),
    Mutant(
        "gradient-changed-buffer",
        "engine/runner/features/rewritten.py",
        "changes.require_same_buffers(",
        "(",
        f"{SKIPPING_GUARDS}::test_a_change_between_two_checks_is_repeated_with_all_tokens[buffer's data]",
    ),
    Mutant(
        "gradient-failure-in-backward",
        VERIFIER,
        "raise Refused(*failure)",
        "pass",
        f"{ENGINE_GUARDS}::test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors[skipping]",
    ),
    Mutant(
        "gradient-failure-under-fsdp",
        GRADIENT,
        "raise Refused(*refusal)",
        "return",
        f"{ENGINE_GUARDS}::test_under_fsdp_all_ranks_repeat_a_batch_that_reads_its_padding_on_one",
    ),
    Mutant(
        "gradient-no-targets",
        SHARES,
        'raise Refused(Code.NO_TARGETS, "the batch has no targets",',
        'Refused(Code.NO_TARGETS, "the batch has no targets",',
        f"{RECHECK_GUARDS}::test_a_batch_without_targets_has_the_loss_of_the_plain_loop",
    ),
    Mutant(
        "gradient-earlier-gradients",
        ROLLBACK,
        "tensor.grad = earlier",
        "pass",
        f"{ENGINE_GUARDS}::test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors[skipping]",
    ),
    Mutant(
        "gradient-outside-tensors-when-skipping",
        GRADIENT,
        "self._earlier.set_aside(forward.graph.leaves.values())",
        "pass",
        f"{ENGINE_GUARDS}::test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors[skipping]",
    ),
    Mutant(
        "gradient-outside-tensors-when-split",
        GRADIENT,
        "self._earlier.set_aside(forward.graph.leaves.values())",
        "pass",
        f"{ENGINE_GUARDS}::test_a_failed_attempt_leaves_the_earlier_gradients_of_all_trained_tensors[microbatches]",
    ),
    Mutant(
        "gradient-copied-batch",
        GRADIENT,
        "if self._precautions.risk >= Risk.ERROR:",
        "if False:",
        f"{ENGINE_GUARDS}::test_a_repeated_batch_has_the_fields_that_the_failed_attempt_took_out",
    ),
    Mutant(
        "gradient-frozen-for-a-while",
        GRADIENT,
        "verdict.evidence.freezes",
        "False",
        f"{SHARED_MODEL_TESTS}::test_a_forward_that_freezes_the_model_for_a_while_runs_in_one_wave",
    ),
    Mutant(
        "recovery-own-fault",
        RECOVERY,
        "if is_own_fault(error):\n",
        "if False:\n",
        f"{FAULTS_TESTS}::test_for_users_the_batch_runs_plainly_with_a_warning[verification of a microbatch]",
    ),
    Mutant(
        "recovery-sent-gradient",
        RECOVERY,
        "isinstance(error, Refused) and attempt.was_sent",
        "False",
        f"{ENGINE_GUARDS}::test_a_gradient_that_ddp_has_sent_is_corrected",
    ),
    Mutant(
        "recovery-opposite-gradient",
        CORRECTION,
        "constant(-factor,",
        "constant(0.0,",
        f"{ENGINE_GUARDS}::test_a_gradient_that_ddp_has_sent_is_corrected",
    ),
    Mutant(
        "rollback-random-state",
        "safety/state/saved_state.py",
        "self._random_state.restore()",
        "pass",
        f"{UNDOING_TESTS}::test_only_interrupts_and_failed_allocations_are_not_repeated[error0-forward]",
    ),
    Mutant(
        "rollback-attributes",
        "safety/state/saved_state.py",
        "write(earlier_values(), modules)",
        "pass",
        f"{ENGINE_GUARDS}::test_microbatches_that_were_asked_for_are_undone_when_one_raises",
    ),
    Mutant(
        "rollback-buffers",
        "safety/state/saved_state.py",
        "buffers.load(copies)",
        "pass",
        f"{ENGINE_GUARDS}::test_microbatches_that_were_asked_for_are_undone_when_one_raises",
    ),
    Mutant(
        "context-sides-of-copy",
        "engine/runner/context.py",
        " and first.equal(second)",
        "",
        "tests/engine/runner/test_context.py::test_other_samples_of_the_same_shape_have_their_own_padding",
    ),
]
