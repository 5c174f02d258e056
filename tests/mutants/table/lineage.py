"""Mutants of the rules that say which tensors have a batch's padding, and of the audit of each use of it."""

from ..mutant import Mutant

LINEAGE = "optimizations/skipping/lineage.py"
PLACEMENT = "optimizations/skipping/placement.py"
OPERATORS = "optimizations/skipping/operators.py"
TESTS = "tests/optimizations/skipping/test_lineage.py"
MOVED = f"{TESTS}::test_tokens_that_were_moved_do_not_keep_the_padding_of_their_places"
TWO_TEXTS = f"{TESTS}::test_where_two_texts_meet_only_the_padding_of_both_is_skipped"
FIRST_MEETING = f"{TESTS}::test_a_real_token_that_first_meets_the_padding_of_another_text_is_audited"
OTHER_IDS = f"{TESTS}::test_a_layer_that_first_skips_by_other_ids_is_audited"
RANGE = f"{TESTS}::test_a_range_that_first_includes_padding_is_audited"
LOSES = "tests/optimizations/skipping/test_placement.py::test_an_operator_that_may_move_tokens_loses_their_placement"
EQUAL_WIDTHS = "tests/optimizations/skipping/test_equal_widths.py"

MUTANTS = [
    Mutant(
        "padding-second-mask",
        "batch/padding.py",
        "fills |= _fills_of_masks(matrices, left)",
        "pass",
        f"{EQUAL_WIDTHS}::test_its_last_tokens_are_not_taken_for_padding[ids2+mask2-22]",
    ),
    Mutant(
        "padding-last-token",
        "batch/padding.py",
        "if fills[name] not in trusted:",
        "if False:",
        f"{EQUAL_WIDTHS}::test_nor_are_those_of_a_text_without_a_mask",
    ),
    Mutant(
        "lineage-rows",
        LINEAGE,
        "layout.fits(shape) and descent.placement == placement_of_rows(layout.grid, shape[-1])",
        "layout.fits(shape)",
        f"{TESTS}::test_samples_have_no_padding_when_a_text_has_as_many_positions",
    ),
    Mutant(
        "lineage-product", PLACEMENT, "dims[-1 if operand.number == left else -2] = None", "", f"{LOSES}[right factor]"
    ),
    Mutant("lineage-reordered", PLACEMENT, "dims[dim] = None", "pass", f"{MOVED}[roll]"),
    Mutant("lineage-size", PLACEMENT, " or result_shape[new_dim] != size", "", f"{LOSES}[range]"),
    Mutant("lineage-write", LINEAGE, "self._overwrite(target)", "pass", f"{MOVED}[write]"),
    Mutant(
        "lineage-write-reaches-views",
        LINEAGE,
        "self.mark(tensor, without_placement(layout))",
        "pass",
        f"{MOVED}[write to a computed tensor]",
    ),
    Mutant("lineage-unseen-code", LINEAGE, " and output.requires_grad", "", f"{MOVED}[custom function]"),
    Mutant(
        "lineage-put-back",
        LINEAGE,
        "return self._put_back(*args[:4])",
        "return self.descent(source)",
        f"{MOVED}[index_add]",
    ),
    Mutant(
        "lineage-copy", LINEAGE, " and self.descent(target) in (None, source_descent)", "", f"{TWO_TEXTS}[padded-copy]"
    ),
    Mutant("lineage-union", LINEAGE, "if not layout.skips_tokens_of(other):", "if True:", f"{TWO_TEXTS}[padded-sum]"),
    Mutant(
        "lineage-union-in-place",
        LINEAGE,
        " and descent.layout not in self.unions.values()",
        "",
        f"{TWO_TEXTS}[padded-in place]",
    ),
    Mutant(
        "lineage-union-of-deferred",
        "optimizations/skipping/token_wise.py",
        " and not self.lineage.has_tokens_at_padding(activation, layout)",
        "",
        f"{FIRST_MEETING}[rows]",
    ),
    Mutant("lineage-union-of-heads", OPERATORS, "if is_mixed and", "if False and", f"{FIRST_MEETING}[heads]"),
    Mutant(
        "uses-compared",
        "engine/runner/features/rewritten.py",
        "used.update(*self.ledger.padding_uses.values())",
        "pass",
        OTHER_IDS,
    ),
    Mutant("uses-numbered-calls", "optimizations/skipping/uses.py", "self._num_calls[key] += 1", "pass", OTHER_IDS),
    Mutant(
        "uses-range",
        OPERATORS,
        "self._uses.note_range(index, layout)",
        "pass",
        f"{RANGE}[slice]",
    ),
    Mutant("uses-parts", OPERATORS, "self._uses.note_parts(func, args, kwargs, layout)", "pass", f"{RANGE}[split]"),
    Mutant(
        "lineage-union-without-modes",
        "optimizations/skipping/lineage.py",
        "with without_dispatch_modes():  # selective checkpointing would miss",
        "if True:  #",
        "tests/optimizations/skipping/test_equal_widths.py::test_joining_two_paddings_shows_selective_checkpointing_no_operator",
    ),
]
