"""Mutants of skipping in experts and quantized layers, and of reading the model's mask."""

from ..mutant import Mutant

EXPERTS = "optimizations/skipping/experts.py"
MASK_READER = "optimizations/skipping/masks.py"
RANKINGS = "optimizations/skipping/reads.py"

ROUTED = "tests/optimizations/skipping/test_experts.py::test_only_real_tokens_are_computed"
MASKS = "tests/optimizations/skipping/test_masks.py"
TEACHER = f"{MASKS}::test_a_token_that_is_later_hidden_from_a_teacher_is_still_computed"
CAPACITY = "tests/optimizations/skipping/test_experts.py::test_a_capacity_that_overflows_only_later"

MUTANTS = [
    Mutant("reach-capacity-skipping", RANKINGS, "if counts_down_rows(values, dim)", "if False", CAPACITY),
    Mutant(
        "reach-capacity-splitting", "safety/checks/arrangements.py", "if whole.queues and", "if False and", CAPACITY
    ),
    Mutant(
        "reach-holes",
        MASK_READER,
        "without_edge_run(shown, left=True) &",
        "shown &",
        f"{MASKS}::test_a_hole_in_the_mask_is_no_padding",
    ),
    Mutant("reach-teacher", MASK_READER, "_records_gradient(module, given.tokens) and ", "", TEACHER),
    Mutant("reach-detached-teacher", MASK_READER, "ledger.stop(Code.READS_PADDING, text)", "pass", TEACHER),
    Mutant(
        "reach-masked-calls",
        "optimizations/skipping/fast_path.py",
        "require_gradient_in_masked_calls(self.ledger, graph)",
        "pass",
        TEACHER,
    ),
    Mutant(
        "reach-hidden-words",
        MASK_READER,
        "(hidden == hidden[:1]).all()",
        "True",
        f"{MASKS}::test_hidden_words_are_no_padding_even_if_only_a_detached_term_reads_them",
    ),
    Mutant(
        "reach-embeddings-after-call",
        MASK_READER,
        "ending.callback(lineage.mark,",
        "(",
        f"{MASKS}::test_a_teacher_does_not_inherit_the_padding_of_the_students_embeddings",
    ),
    Mutant(
        "reach-mask-after-call",
        MASK_READER,
        "self._padding.end_call()",
        "None",
        f"{MASKS}::test_the_mask_does_not_hold_for_a_lookup_after_the_call",
    ),
    Mutant(
        "reach-mask-in-block",
        MASK_READER,
        "if self._mode.is_in_block:",
        "if False:",
        f"{MASKS}::test_a_call_inside_a_checkpointed_block_computes_its_padding",
    ),
    Mutant(
        "reach-quantized-result",
        "optimizations/skipping/quantized.py",
        "raise Refused",
        "Refused",
        "tests/optimizations/skipping/test_quantized.py::test_a_function_with_another_kind_of_result_computes_all_tokens",
    ),
    Mutant(
        "reach-index-of-a-view",
        "optimizations/skipping/arguments.py",
        " and item.dim() > 0",
        "",
        "tests/optimizations/skipping/test_false_refusals.py::test_real_tokens_may_be_edited_in_place_unless_a_view_of_them_is_held",
    ),
]
