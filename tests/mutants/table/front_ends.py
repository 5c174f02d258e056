"""The guards with which the launcher and the evaluator optimize models that are not theirs."""

from ..mutant import Mutant

MODELS = "tests/integrations/launcher/test_models.py"
UPDATE = "tests/integrations/launcher/test_update.py"
EVALUATOR = "tests/engine/test_evaluator.py"

MUTANTS = [
    Mutant(
        "scope-of-engines-step",
        "engine/runner/fast_path.py",
        "on_this_thread(leave_alone if",
        "on_this_thread(partial(self._adopter(Switches()).claim, savings) if",
        "tests/engine/test_once.py::test_one_wave_alone_is_the_plain_loop_bit_for_bit",
    ),
    Mutant(
        "scope-of-engines-model",
        "engine/synchronous/core.py",
        "ModelScope(model, leave_alone if",
        "ModelScope(nn.Module(), leave_alone if",
        "tests/integrations/launcher/test_models.py::test_an_engine_of_the_scripts_has_the_same_bits[{'waves': 1}]",
    ),
    Mutant(
        "scope-inside-engine",
        "tape/entry/scopes.py",
        "outer if outer is leave_alone else scope",
        "scope",
        f"{EVALUATOR}::test_an_evaluator_inside_the_plain_loops_loss_skips_nothing",
    ),
    Mutant(
        "tape-shared-by-threads",
        "tape/forward.py",
        "len(self._callers) > 1",
        "False",
        f"{EVALUATOR}::test_threads_that_share_a_model_get_the_plain_results_without_lazy_tensors",
    ),
    Mutant(
        "tape-inference-weights",
        "tape/entry/mapped_weights.py",
        "with torch.inference_mode(weight.is_inference()):",
        "if True:",
        f"{MODELS}::test_pretrained_weights_can_be_trained_after_a_first_call_in_inference_mode",
    ),
    Mutant(
        "launcher-first-pass",
        "integrations/launcher/models.py",
        " or _is_in_training_mode(module)",
        "",
        f"{MODELS}::test_a_first_pass_without_gradients_has_the_dropout_masks_of_the_second[False]",
    ),
    Mutant(
        "launcher-fused-strides",
        "integrations/launcher/update.py",
        "and suits_fused_kernel(*own)",
        "",
        f"{UPDATE}::test_complex_weights_and_those_with_gaps_keep_torchs_loop",
    ),
    Mutant(
        "launcher-fused-version",
        "integrations/launcher/update.py",
        "torch.autograd.graph.increment_version([weights[position] for position in suited])",
        "pass",
        f"{UPDATE}::test_a_backward_through_updated_weights_still_raises",
    ),
]
