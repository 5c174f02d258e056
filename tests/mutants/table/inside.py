"""Mutants of the microbatches that a budget runs inside modules."""

from ..mutant import Mutant

CHECKING = "engine/runner/inside/checking.py"
CALLS = "engine/runner/inside/calls.py"
ASSEMBLY = "engine/runner/inside/assembly.py"
PASSES = "engine/runner/inside/passes.py"
MODULES = "engine/runner/inside/modules.py"

GUARDS = "tests/engine/runner/inside/test_guards.py"

MUTANTS = [
    Mutant(
        "checking-no-rows",
        CHECKING,
        'raise CannotSplit("it returns nothing',
        'CannotSplit("it returns nothing',
        f"{GUARDS}::test_a_module_is_refused[no rows]",
    ),
    Mutant(
        "checking-changed-attribute",
        CHECKING,
        'raise CannotSplit(f"its forward changes',
        'CannotSplit(f"its forward changes',
        f"{GUARDS}::test_a_module_is_refused[attribute]",
    ),
    Mutant(
        "checking-batch-norm",
        CHECKING,
        'raise CannotSplit("BatchNorm',
        'CannotSplit("BatchNorm',
        f"{GUARDS}::test_batch_norm_and_hooks_inside_a_module_get_the_whole_batch",
    ),
    Mutant(
        "checking-hooks",
        CHECKING,
        'raise CannotSplit("a hook inside',
        'CannotSplit("a hook inside',
        f"{GUARDS}::test_batch_norm_and_hooks_inside_a_module_get_the_whole_batch",
    ),
    Mutant(
        "calls-opaque-argument",
        CALLS,
        'raise CannotSplit(f"it takes a {',
        'CannotSplit(f"it takes a {',
        f"{GUARDS}::test_an_argument_that_may_hold_samples_is_not_shared_by_the_microbatches[object]",
    ),
    Mutant(
        "calls-listed-samples",
        CALLS,
        'raise CannotSplit("it takes a list',
        'CannotSplit("it takes a list',
        f"{GUARDS}::test_an_argument_that_may_hold_samples_is_not_shared_by_the_microbatches[list]",
    ),
    Mutant(
        "calls-changed-arguments",
        CALLS,
        'raise CannotSplit("it changes its',
        'CannotSplit("it changes its',
        f"{GUARDS}::test_a_module_is_refused[rare write]",
    ),
    Mutant(
        "assembly-structure-in-check",
        ASSEMBLY,
        'raise CannotSplit("its result has another structure for fewer',
        'CannotSplit("its result has another structure for fewer',
        f"{GUARDS}::test_a_module_is_refused[entry for each sample]",
    ),
    Mutant(
        "assembly-placement",
        ASSEMBLY,
        'raise CannotSplit("its result cannot be',
        'CannotSplit("its result cannot be',
        f"{GUARDS}::test_a_module_is_refused[pairs]",
    ),
    Mutant(
        "assembly-structure",
        ASSEMBLY,
        'raise CannotSplit("its result has another structure for other',
        'CannotSplit("its result has another structure for other',
        f"{GUARDS}::test_a_module_is_refused[rare structure]",
    ),
    Mutant(
        "assembly-value-of-whole-batch",
        ASSEMBLY,
        'raise CannotSplit("it returns a value',
        'CannotSplit("it returns a value',
        f"{GUARDS}::test_a_module_is_refused[statistic]",
    ),
    Mutant(
        "assembly-shapes",
        ASSEMBLY,
        'raise CannotSplit("its result has other shapes',
        'CannotSplit("its result has other shapes',
        f"{GUARDS}::test_a_module_is_refused[rare dtype]",
    ),
    Mutant(
        "assembly-filled-dict-beside-cache",
        ASSEMBLY,
        'raise CannotSplit("it changes its',
        'CannotSplit("it changes its',
        f"{GUARDS}::test_a_module_that_fills_a_dict_before_its_cache_is_refused",
    ),
    Mutant(
        "passes-earlier-graph",
        PASSES,
        'raise CannotSplit("it uses a tensor',
        'CannotSplit("it uses a tensor',
        f"{GUARDS}::test_a_module_may_not_use_a_graph_that_is_none_of_its_arguments",
    ),
    Mutant(
        "passes-changed-arguments",
        PASSES,
        'raise CannotSplit("the loss changes',
        'CannotSplit("the loss changes',
        f"{GUARDS}::test_a_loss_is_refused[changed inputs]",
    ),
    Mutant(
        "passes-gradient-at-padding",
        PASSES,
        "self._require_no_padding(index, gradient)",
        "pass",
        f"{GUARDS}::test_a_gradient_that_begins_to_reach_trimmed_padding_raises",
    ),
    Mutant(
        "passes-different-recomputation",
        PASSES,
        'raise CannotSplit("its forward gives',
        'CannotSplit("its forward gives',
        f"{GUARDS}::test_a_forward_that_gives_another_result_the_second_time_is_refused",
    ),
    Mutant(
        "passes-escaped-activation",
        PASSES,
        'raise CannotSplit("the loss uses an activation',
        'CannotSplit("the loss uses an activation',
        f"{GUARDS}::test_an_activation_that_leaves_the_module_on_the_side_is_refused",
    ),
    Mutant(
        "inside-replay",
        MODULES,
        "stack.enter_context(noticing_replays(self._refuse_all))",
        "pass",
        f"{GUARDS}::test_a_loss_is_refused[replay]",
    ),
    Mutant(
        "inside-written-alias",
        MODULES,
        'self._fail_late(name, "the loss writes',
        '(name, "the loss writes',
        f"{GUARDS}::test_a_write_to_outputs_that_share_their_memory_is_refused",
    ),
    Mutant(
        "inside-gradient-through-module",
        MODULES,
        'self._fail_late(name, "the loss takes',
        '(name, "the loss takes',
        f"{GUARDS}::test_a_loss_is_refused[gradient penalty]",
    ),
    Mutant(
        "inside-read-cache",
        MODULES,
        'raise CannotSplit("the loss reads its key',
        'CannotSplit("the loss reads its key',
        f"{GUARDS}::test_a_module_whose_cache_the_loss_reads_is_refused",
    ),
    Mutant(
        "inside-unchecked-padding",
        MODULES,
        "if is_real and history.has_unchecked_padding:",
        "if False:",
        f"{GUARDS}::test_padding_stays_unless_a_measurement_has_shown_that_the_loss_does_not_read_it",
    ),
    Mutant(
        "inside-immediate-failure",
        MODULES,
        "if self.may_stop:\n",
        "if False:\n",
        f"{GUARDS}::test_a_refusal_stops_the_loss_at_once",
    ),
    Mutant(
        "caches-dropped-entry",
        "engine/runner/caches.py",
        "raise CacheIsRead(",
        "CacheIsRead(",
        f"{GUARDS}::test_a_cache_that_microbatches_have_dropped_cannot_be_read",
    ),
]
