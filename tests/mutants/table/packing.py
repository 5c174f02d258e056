"""Mutants of keeping tokens packed through attention, of the fused GELU, and of remembering the model between steps."""

from ..mutant import Mutant

VIEWS = "optimizations/skipping/views.py"
ARRANGING = "optimizations/skipping/arranging.py"
TREE = "model/module_tree.py"
CONTENTS = "model/module_contents.py"

PACKED = "tests/optimizations/skipping/test_packed_attention.py"
MOVES = "tests/optimizations/skipping/test_views.py::test_a_view_that_may_move_tokens_is_not_translated"
LISTS = "tests/model/test_module_tree.py::test_the_lists_are_torchs_after_each_change"
UNDOING = "tests/model/test_module_tree.py::test_undoing_a_forward_keeps_what_the_user_has_changed_before_it"

MUTANTS = [
    Mutant("views-samples-regrouped", VIEWS, " or shape[0] != num_samples", "", MOVES),
    Mutant("views-positions-regrouped", VIEWS, " and math.prod(shape[1:dim]) == before", "", MOVES),
    Mutant("views-samples-moved", VIEWS, "if order[0] != 0:", "if False:", MOVES),
    Mutant("views-some-samples", VIEWS, "is_full_slice(items[0]) and ", "", MOVES),
    Mutant("views-some-positions", VIEWS, " and is_full_slice(items[positions])", "", MOVES),
    Mutant("views-along-tokens", VIEWS, "if index in (0, self.position_dim):", "if False:", MOVES),
    Mutant("views-equal-arguments", VIEWS, "typed=True", "typed=False", MOVES),
    Mutant(
        "packed-written-base",
        ARRANGING,
        "values.source.call_after_unpacking(scope.flush_steps)",
        "pass",
        f"{PACKED}::test_a_write_to_the_base_reaches_its_views_alone",
    ),
    Mutant(
        "packed-written-factor",
        ARRANGING,
        "CallContext(ledger, reads,",
        "CallContext(ledger, (),",
        f"{PACKED}::test_a_factor_that_is_written_before_attention_costs_only_the_packing",
    ),
    Mutant(
        "packed-skipped-key",
        "optimizations/kernels/attention.py",
        "ranges if ranges.are_within(real_keys) else None",
        "ranges",
        f"{PACKED}::test_padding_between_the_visible_keys_is_never_read",
    ),
    Mutant(
        "gelu-out-of-reach",
        "optimizations/kernels/activations.py",
        "if not is_in_reach():",
        "if False:",
        "tests/optimizations/kernels/test_activations.py::test_code_that_may_run_again_without_the_engine_keeps_the_formula",
    ),
    Mutant(
        "reach-layers-with-state",
        "safety/state/reach.py",
        "if issubclass(kind, _HOLD_STATE) or self._is_users_class(kind):",
        "if False:",
        "tests/safety/state/test_loss_state.py::test_what_a_layer_in_a_list_holds_is_changed_once_for_each_batch[array]",
    ),
    Mutant("tree-replaced-member", TREE, " or not are_identical(members, self._members)", "", LISTS),
    Mutant("tree-renamed-member", TREE, ", *chain.from_iterable(filled)]", "]", LISTS),
    Mutant("tree-other-class", TREE, "*map(type, self.modules), ", "", LISTS),
    Mutant("contents-filled", CONTENTS, "not any(self._empty)", "True", UNDOING),
    Mutant("contents-values", CONTENTS, "and self._have_dicts_same_values()", "", UNDOING),
    Mutant(
        "contents-keys",
        CONTENTS,
        "and all(map(operator.is_, chain.from_iterable(self._dicts), self._keys))",
        "",
        UNDOING,
    ),
    Mutant("contents-sequences", CONTENTS, "has_same_items(live, copy) for", "True for", UNDOING),
]
