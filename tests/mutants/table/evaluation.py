"""Mutants of what keeps an evaluation's results the plain loop's."""

from ..mutant import Mutant

SHADOWS, FAST_PATH = "waves/shadows.py", "waves/skipping/fast_path.py"
CHOOSER = "engine/synchronous/evaluation/chooser.py"
GUARD = "engine/synchronous/effects/guard.py"
REWRITTEN = "engine/synchronous/features/rewritten.py"

TESTS = "tests/engine/synchronous/evaluation/test_evaluator.py"
LATE = f"{TESTS}::test_one_batch_that_reads_its_padding_without_a_new_line_of_code_is_computed_whole"
BUFFERS = f"{TESTS}::test_buffers_get_the_plain_loops_bits"

MUTANTS = [
    Mutant("evaluation-survivors", FAST_PATH, "self.ledger.verify_surviving_tensors()", "pass", f"{LATE}[a tensor]"),
    Mutant("evaluation-number", SHADOWS, "result != shadow_result", "False", f"{LATE}[a number]"),
    Mutant("evaluation-export", "waves/skipping/operators.py", "func in EXPORTS and", "False and", f"{LATE}[a list]"),
    Mutant("evaluation-write", SHADOWS, "self._copy_storage_of(target, paddings)", "pass", f"{LATE}[a write]"),
    Mutant(
        "evaluation-shape", SHADOWS, "_geometry_of(result) != _geometry_of(shadow_result)", "False", f"{LATE}[a shape]"
    ),
    Mutant("evaluation-draw", SHADOWS, "_draws_random_numbers(func) or ", "", f"{LATE}[a random draw]"),
    Mutant("evaluation-ordering", SHADOWS, "name not in _ORDERINGS and ", "", f"{LATE}[a comparison]"),
    Mutant("evaluation-classes", SHADOWS, "name in _EQUALITIES", "False", f"{LATE}[a class that is never predicted]"),
    Mutant(
        "evaluation-kernel",
        SHADOWS,
        "self._compare(result, kernel(*self._shadow_of(args)), paddings)",
        "pass",
        f"{TESTS}::test_so_is_one_whose_padding_reaches_a_real_token_through_the_attention_kernel",
    ),
    Mutant(
        "evaluation-first-unpacking",
        FAST_PATH,
        "raise _LacksShadows(",
        "_LacksShadows(",
        f"{TESTS}::test_a_forward_that_has_always_stayed_packed_may_begin_to_read_its_padding",
    ),
    Mutant("evaluation-statistics", CHOOSER, " or self._model.batch_norm()", "", f"{BUFFERS}[BatchNorm]"),
    Mutant("evaluation-buffer", REWRITTEN, "if self.path.evaluates:", "if False:", f"{BUFFERS}[a later batch]"),
    Mutant(
        "skipping-same-tensors",
        REWRITTEN,
        "verifying():\n                self._require_same_tensors(changes)",
        "verifying():\n                pass",
        "tests/waves/test_operator_observer.py::test_a_momentum_update_that_begins_later_is_applied_once"
        "[skipping-through_data]",
    ),
    Mutant(
        "evaluation-outside-encoder",
        CHOOSER,
        "self.against_checks(context):  # a check",
        "None:  # a check",
        f"{TESTS}::test_torchs_own_encoder_keeps_its_fused_path[outside]",
    ),
    Mutant(
        "evaluation-generation",
        "engine/synchronous/evaluation/runtime.py",
        "raise Refused(*GENERATES)",
        "return None",
        f"{TESTS}::test_generation_runs_once_and_as_it_is_written",
    ),
    Mutant(
        "effects-hooks",
        GUARD,
        "includes_hooks=True",
        "includes_hooks=False",
        f"{TESTS}::test_a_forward_hook_collects_each_samples_activations_once",
    ),
    Mutant(
        "effects-outlet",
        GUARD,
        "outlet := outlet_in(reach)",
        "outlet := None",
        f"{TESTS}::test_a_librarys_accumulator_gets_each_sample_once[pandas]",
    ),
    Mutant(
        "effects-stop",
        GUARD,
        "raise _Stopped",
        "pass",
        f"{TESTS}::test_a_function_that_prints_does_so_once_for_each_batch",
    ),
]
