"""Mutants of what keeps an evaluation's results the plain loop's."""

from ..mutant import Mutant

SHADOWS, RULES, IGNORED = (f"optimizations/shadows/{name}.py" for name in ("mode", "rules", "ignored"))
FAST_PATH = "optimizations/skipping/fast_path.py"
CHOOSER = "engine/evaluation/chooser.py"
GUARD = "engine/runner/effects/guard.py"
REWRITTEN = "engine/runner/features/rewritten.py"

TESTS = "tests/engine/evaluation/test_evaluator.py"
LATE = f"{TESTS}::test_one_batch_that_reads_its_padding_without_a_new_line_of_code_is_computed_whole"
BUFFERS = f"{TESTS}::test_buffers_get_the_plain_loops_bits"
RULE_TESTS = "tests/optimizations/shadows/test_rules.py"
LOSES = f"{RULE_TESTS}::test_a_selection_reads_a_candidate_that_loses"
ELSEWHERE = f"{RULE_TESTS}::test_no_label_excuses_made_up_values_at_other_positions"
SWAPS = "tests/optimizations/test_awaited.py"

MUTANTS = [
    Mutant(
        "evaluation-survivors",
        "engine/evaluation/attempts.py",
        "self.ledger.verify_surviving_tensors()",
        "pass",
        f"{LATE}[a tensor]",
    ),
    Mutant("evaluation-number", SHADOWS, "marks is None or reaches_python", "False", f"{LATE}[a number]"),
    Mutant("evaluation-equal", SHADOWS, " or reaches_python", "", f"{LOSES}[equal]"),
    Mutant(
        "evaluation-export",
        "optimizations/skipping/operators.py",
        "func in EXPORTS and",
        "False and",
        f"{LATE}[a list]",
    ),
    Mutant(
        "evaluation-write",
        SHADOWS,
        "if output is not None:",
        "if output is not None and not call.written:",
        f"{LATE}[a write]",
    ),
    Mutant(
        "evaluation-shape",
        RULES,
        "if of_selectors and call.name not in _SELECT_ENTRY_BY_ENTRY:\n        return None",
        "if call.name == 'masked_select':\n        return uniform(KNOWN)",
        f"{LATE}[a shape]",
    ),
    Mutant(
        "evaluation-draw",
        RULES,
        "None if rule is None else rule(call)",
        "uniform(KNOWN) if rule is None else rule(call)",
        f"{LATE}[a random draw]",
    ),
    Mutant(
        "evaluation-ordering",
        RULES,
        "return _pointwise if torch",
        "return (lambda _: uniform(KNOWN)) if torch",
        f"{LATE}[a comparison]",
    ),
    Mutant("evaluation-classes", RULES, "labels < 0", "labels == labels", f"{LATE}[a class that is never predicted]"),
    Mutant(
        "evaluation-indexes",
        RULES,
        "if all(call.holds_indexes(tensor) for tensor, _ in call.marked):",
        "if True:",
        f"{LOSES}[equality]",
    ),
    Mutant("evaluation-halved-mask", RULES, "(0.5, 2)", "(1, 2)", f"{LOSES}[a huge offset of all]"),
    Mutant("evaluation-doubled-mask", RULES, "(0.5, 2)", "(0.5, 0.6)", f"{LOSES}[a huge positive offset of all]"),
    Mutant("evaluation-removed-mask", RULES, "(sizes >= own_sizes)", "True", f"{LOSES}[a mask that is taken away]"),
    Mutant(
        "evaluation-position",
        IGNORED,
        "(marks != allowed)",
        "(allowed == KNOWN)",
        f"{ELSEWHERE}[a mean in the last column]",
    ),
    Mutant(
        "evaluation-views",
        SHADOWS,
        "shadow.views.append(weakref.ref(view))",
        "pass",
        f"{ELSEWHERE}[a view of the last token]",
    ),
    Mutant(
        "deferred-assigned-weight",
        "optimizations/awaited.py",
        "func == _ASSIGN_DATA",
        "False",
        f"{SWAPS}::test_in_evaluation[data]",
    ),
    Mutant(
        "deferred-uncounted-write",
        "optimizations/awaited.py",
        "owners is not None and",
        "False and",
        f"{SWAPS}::test_in_evaluation[copy to a plain tensor]",
    ),
    Mutant(
        "deferred-swapped-tensor",
        "optimizations/skipping/postponed.py",
        "memory_of(tensor) != memory",
        "False",
        f"{SWAPS}::test_in_evaluation[swap_tensors]",
    ),
    Mutant(
        "microbatches-swapped-data",
        "engine/runner/attempts/forward_verification.py",
        "raise Refused(Code.CHANGES_STATE, text,",
        "Refused(Code.CHANGES_STATE, text,",
        f"{SWAPS}::test_in_training[data of a plain tensor]",
    ),
    Mutant(
        "evaluation-kernel",
        SHADOWS,
        "self._mark(output, marks_after_attention(kernel, list(heads), filled), layouts)",
        "pass",
        f"{TESTS}::test_so_is_one_whose_padding_reaches_a_real_token_through_the_attention_kernel",
    ),
    Mutant(
        "evaluation-first-unpacking",
        "engine/evaluation/attempts.py",
        "raise _LacksShadows(",
        "_LacksShadows(",
        f"{TESTS}::test_a_forward_that_has_always_stayed_packed_may_begin_to_read_its_padding",
    ),
    Mutant("evaluation-statistics", CHOOSER, " or self._model.batch_norm()", "", f"{BUFFERS}[BatchNorm]"),
    Mutant(
        "evaluation-buffer",
        "engine/evaluation/attempts.py",
        "if not self.skips:\n            self._require",
        "if False:\n            self._require",
        f"{BUFFERS}[a later batch]",
    ),
    Mutant(
        "skipping-same-tensors",
        REWRITTEN,
        "verifying():\n                self._require_same_tensors(changes)",
        "verifying():\n                pass",
        "tests/safety/checks/test_operator_observer.py::test_a_momentum_update_that_begins_later_is_applied_once"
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
        "engine/evaluation/runtime.py",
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
        "evaluation-edits",
        "engine/evaluation/runtime.py",
        "self._edits.apply_to(batch)",
        "pass",
        f"{TESTS}::test_the_callers_batch_gets_the_functions_edits_once",
    ),
    Mutant(
        "effects-outlet",
        GUARD,
        "outlet := outlet_in(reach)",
        "outlet := None",
        f"{TESTS}::test_a_librarys_accumulator_gets_each_sample_once",
    ),
    Mutant(
        "effects-stop",
        GUARD,
        "raise _Stopped",
        "pass",
        f"{TESTS}::test_a_function_that_prints_does_so_once_for_each_batch",
    ),
]
