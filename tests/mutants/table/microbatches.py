"""Mutants of the guards around microbatches: the model's objections, the check, and the sum of the gradients."""

from ..mutant import Mutant

MODEL = "engine/runner/model.py"
BATCH_GRADIENT = "engine/runner/gradient.py"
INDEPENDENCE = "microbatches/independence.py"
FINDING = "microbatches/finding.py"
REHEARSAL = "microbatches/rehearsal.py"

TESTS = "tests/microbatches"
MODELS = f"{TESTS}/test_models.py"
CHECK = f"{TESTS}/test_check.py"
GRADIENT = f"{TESTS}/test_same_gradient.py"
SHARED_MODEL = "tests/engine/synchronous/test_shared_model.py"

MUTANTS = [
    Mutant(
        "model-lazy-parameters",
        MODEL,
        "if self.is_lazy:",
        "if False:",
        f"{MODELS}::test_lazy_parameters_are_initialized_by_the_whole_batch",
    ),
    Mutant(
        "model-several-devices",
        MODEL,
        "if not is_on_one_device or",
        "if",
        f"{MODELS}::test_a_model_on_several_devices_stays_whole",
    ),
    Mutant(
        "model-gradient-hook",
        MODEL,
        "any(map(has_gradient_hooks, self.parameters))",
        "False",
        f"{MODELS}::test_a_hook_that_is_added_after_the_check_gets_the_whole_batch[parameter]",
    ),
    Mutant(
        "model-backward-hook",
        MODEL,
        "any_has_backward_hooks(self.modules)",
        "False",
        f"{MODELS}::test_a_hook_that_is_added_after_the_check_gets_the_whole_batch[module]",
    ),
    Mutant(
        "model-static-graph",
        MODEL,
        "wrapper.static_graph for",
        "False for",
        f"{MODELS}::test_a_static_graph_stays_whole",
    ),
    Mutant(
        "model-batch-norm",
        MODEL,
        " or self.batch_norm()",
        "",
        f"{MODELS}::test_batch_norm_keeps_the_batch_whole_even_before_it_is_used",
    ),
    Mutant(
        "model-training-modes",
        MODEL,
        "module.training for module in self.modules",
        "True for module in self.modules",
        f"{CHECK}::test_each_training_mode_has_its_own_check",
    ),
    Mutant(
        "check-gradient",
        INDEPENDENCE,
        "relative_difference(whole.gradient, [share * part.gradient for part, share in counted]),",
        "0.0,",
        f"{CHECK}::test_the_check_keeps_the_batch_whole[gradient]",
    ),
    Mutant(
        "check-value",
        INDEPENDENCE,
        'relative_difference(torch.tensor([loss], device="cpu", dtype=torch.float64), losses),',
        "0.0,",
        f"{CHECK}::test_the_check_keeps_the_batch_whole[value]",
    ),
    Mutant(
        "check-own-backward",
        INDEPENDENCE,
        'raise CannotSplit("the loss runs a backward',
        'CannotSplit("the loss runs a backward',
        f"{CHECK}::test_the_check_keeps_the_batch_whole[own backward]",
    ),
    Mutant(
        "check-buffer",
        INDEPENDENCE,
        'raise CannotSplit(f"the forward changes',
        'CannotSplit(f"the forward changes',
        f"{CHECK}::test_the_check_keeps_the_batch_whole[buffer]",
    ),
    Mutant(
        "check-parameter",
        INDEPENDENCE,
        'raise CannotSplit("the forward changes a parameter',
        'CannotSplit("the forward changes a parameter',
        f"{CHECK}::test_the_check_keeps_the_batch_whole[parameter]",
    ),
    Mutant(
        "check-zero",
        INDEPENDENCE,
        'raise Inconclusive("the loss and its',
        'Inconclusive("the loss and its',
        f"{CHECK}::test_the_check_keeps_the_batch_whole[zero]",
    ),
    Mutant(
        "check-not-finite",
        INDEPENDENCE,
        'raise Inconclusive("the loss or its',
        'Inconclusive("the loss or its',
        f"{CHECK}::test_the_check_keeps_the_batch_whole[NaN]",
    ),
    Mutant(
        "check-outside-tensors",
        INDEPENDENCE,
        "rehearsal.shield(graph.leaves.values())",
        "pass",
        f"{CHECK}::test_the_check_adds_nothing_to_a_tensor_outside_the_model",
    ),
    Mutant(
        "check-callers-autocast",
        INDEPENDENCE,
        "without_autocast(loss.device), ",
        "",
        f"{GRADIENT}::test_microbatches_do_not_share_the_casts_of_the_callers_autocast",
    ),
    Mutant(
        "check-pairs",
        FINDING,
        "[[others[-1], first], others[:-1]]",
        "[[first, others[-1]], others[:-1]]",
        f"{GRADIENT}::test_what_can_be_split_and_trimmed_is[preference]",
    ),
    Mutant(
        "check-telling-sample",
        FINDING,
        "if len(known.weightings) > 1:",
        "if False:",
        f"{GRADIENT}::test_a_sample_with_one_label_less_is_checked",
    ),
    Mutant(
        "check-guessed-weighting",
        "engine/runner/chooser.py",
        "if _depends_on_guess(split):",
        "if False:",
        f"{CHECK}::test_a_batch_stays_whole_if_the_checks_cannot_tell_the_weightings_apart",
    ),
    Mutant(
        "check-capacity",
        INDEPENDENCE,
        "trial.noise.num_rows_summed != together.noise.num_rows_summed",
        "False",
        f"{CHECK}::test_a_capacity_that_only_the_whole_batch_exceeds_keeps_it_whole",
    ),
    Mutant(
        "check-sample-with-targets",
        FINDING,
        "num_empty_counts_of_tokens(samples[index])",
        "0",
        f"{CHECK}::test_a_sample_without_targets_does_not_hide_that_the_others_are_coupled",
    ),
    Mutant(
        "check-rare-label",
        FINDING,
        "if not any(differences):",
        "if True:",
        f"{CHECK}::test_a_second_mean_over_a_few_labelled_samples_is_noticed",
    ),
    Mutant(
        "check-ambiguous-output",
        "engine/runner/runner.py",
        "shares.merge_outputs()",
        "pass",
        f"{TESTS}/test_merging.py::test_an_output_that_was_zero_at_the_check_is_not_guessed_to_be_a_sum_or_a_mean",
    ),
    Mutant(
        "rehearsal-random-state",
        REHEARSAL,
        "self.callback(RandomState(self._device).restore)",
        "pass",
        f"{CHECK}::test_the_check_leaves_earlier_gradients_and_the_random_state",
    ),
    Mutant(
        "rehearsal-modules",
        REHEARSAL,
        "self.callback(snapshot.restore)",
        "pass",
        f"{CHECK}::test_the_check_leaves_the_modules_as_they_were",
    ),
    Mutant(
        "gradient-outside-tensors",
        BATCH_GRADIENT,
        "self._earlier.set_aside(graph.leaves.values())",
        "pass",
        f"{SHARED_MODEL}::test_tensors_outside_the_model_and_earlier_gradients_are_added_to",
    ),
    Mutant(
        "gradient-no-sync",
        BATCH_GRADIENT,
        "stack.enter_context(wrapper.no_sync())",
        "pass",
        f"{MODELS}::test_ddp_reduces_only_in_the_last_backward",
    ),
    Mutant(
        "gradient-after-error",
        BATCH_GRADIENT,
        "self._earlier.put_back()",
        "pass",
        f"{MODELS}::test_an_error_in_a_microbatch_is_raised_and_leaves_the_earlier_gradients",
    ),
    Mutant(
        "lengths-keep-silence",
        "batch/padding.py",
        "if self.length_field:\n            real |=",
        "if False:\n            real |=",
        f"{TESTS}/test_trimming.py::test_silence_at_the_end_of_a_sequence_is_no_padding",
    ),
]
