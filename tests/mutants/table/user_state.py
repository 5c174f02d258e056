"""Mutants of how the user's state is found, and of what keeps a trainer's steps the user's."""

from ..mutant import Mutant

REACH, PLACES = "safety/state/reach.py", "safety/state/places.py"
GRADIENT, STEPS = "integrations/gradient.py", "integrations/trainer_steps.py"
STRATEGIES, LIGHTNING = "integrations/strategies.py", "integrations/lightning_steps.py"

SETUP, HOOKS = "tests/integrations/test_lightning_setup.py", "tests/integrations/test_lightning_gradients.py"
CHANGED_LOSS = f"{HOOKS}::test_a_loss_that_is_changed_before_its_backward_changes_the_gradient"
FOUND = "tests/safety/state/test_reach.py"
FURTHER = f"{FOUND}::test_further_state_changes_once_for_each_batch"
LAYERS = f"{FOUND}::test_a_layer_in_a_list_counts_each_sample_once"
SCHEDULER = f"{FOUND}::test_a_scheduler_inside_the_loss_steps_once_for_each_batch[exponential]"
TOOLS = "tests/integrations/test_user_state.py"
HELPER = f"{TOOLS}::test_a_helper_object_advances_once_for_each_batch_which_still_skips"
READS_METRIC = f"{TOOLS}::test_a_step_that_reads_the_state_of_a_metric_finds_its_update_there"
NO_BACKWARD = "tests/integrations/test_lightning_backward.py"
LEAVES_OUT = f"{NO_BACKWARD}::test_a_backward_that_the_user_leaves_out_adds_no_gradient"
WRAPPED = "tests/integrations/test_wrapped_steps.py"
OVERLAP = f"{WRAPPED}::test_batches_overlap_only_past_what_passes_the_call_on"

MUTANTS = [
    Mutant(
        "user-code-of-tool",
        "safety/state/user_code.py",
        "issubclass(type(loss), WrappedLoss)",
        "False",
        f"{HELPER}[through_accelerate]",
    ),
    Mutant(
        "user-code-installed",
        "safety/state/user_code.py",
        ' or definition.__globals__.get("__name__") in self._loss_modules',
        "",
        f"{FOUND}::test_an_installed_loss_and_its_owner_count_as_the_users",
    ),
    Mutant("reach-scheduler", REACH, " or self._is_scheduler(value)", "", SCHEDULER),
    Mutant("reach-scheduler-rate", REACH, "self._add_settings(named)", "pass", SCHEDULER),
    Mutant(
        "reach-operator-methods",
        "safety/state/special_methods.py",
        "_OPERATOR_METHODS | {",
        "{",
        f"{FOUND}::test_an_operator_method_changes_its_object_once_for_each_batch[ior]",
    ),
    Mutant(
        "reach-operator-computes-names",
        REACH,
        "self._computes_names[id(kind)] or ",
        "",
        f"{FOUND}::test_items_that_an_object_keeps_as_attributes_change_once_for_each_batch",
    ),
    Mutant(
        "reach-large-array",
        "safety/state/rehearsal.py",
        "reporting_writes(saved.loss_state, model), ",
        "",
        "tests/safety/state/test_large_data.py::test_a_write_is_reported_once[item]",
    ),
    Mutant(
        "reach-wrapped-container",
        REACH,
        "self._follow_attributes(owner, _WRAPPED_CONTAINERS)",
        "pass",
        f"{FOUND}::test_a_subclass_of_a_container_has_items_and_attributes[UserDict]",
    ),
    Mutant("reach-library-object", REACH, "self.unrestored.append(owner)", "return", f"{FURTHER}[object_of_a_library]"),
    Mutant(
        "reach-classes-of-layers", REACH, "for kind in users_classes:", "for kind in ():", f"{LAYERS}[global variable]"
    ),
    Mutant(
        "reach-objects-in-layers",
        "model/module_contents.py",
        "return unopened",
        "return set()",
        f"{LAYERS}[object in a dict]",
    ),
    Mutant(
        "reach-computed-names",
        "safety/state/user_code.py",
        "names.attributes.add_texts(texts)",
        "pass",
        f"{FURTHER}[computed_name]",
    ),
    Mutant(
        "side-effect-fits-budget",
        "engine/runner/budget/planner.py",
        "(Code.SIDE_EFFECT) and not runs_once:",
        "(Code.SIDE_EFFECT):",
        "tests/safety/state/test_loss_state.py::test_a_batch_with_a_side_effect_stays_whole_if_it_fits_in_the_budget",
    ),
    Mutant("places-long-history", PLACES, "remove_last(container)", "pass", f"{FURTHER}[long list]"),
    Mutant(
        "places-old-graph",
        PLACES,
        "tensor.copy_(with_old_graph)",
        "pass",
        f"{FOUND}::test_a_tensor_gets_its_graph_back[True]",
    ),
    Mutant(
        "tool-edited-batch",
        GRADIENT,
        " and _devices(batch) != _devices(whole)",
        "",
        f"{TOOLS}::test_an_abandoned_attempt_leaves_no_edit_in_the_batch",
    ),
    Mutant(
        "tool-own-backward",
        "integrations/lightning_steps.py",
        "counts=recording.is_whole",
        "counts=False",
        f"{TOOLS}::test_lightning_zeroes_what_a_backward_inside_the_step_has_left",
    ),
    Mutant(
        "lightning-skipped-backward",
        STRATEGIES,
        "self._steps is None or skips_backward",
        "self._steps is None",
        f"{NO_BACKWARD}::test_the_last_epoch_of_weight_averaging_is_lightnings_own[1]",
    ),
    Mutant(
        "lightning-skipped-backward-asynchronous",
        STRATEGIES,
        "if skips_backward and",
        "if False and",
        f"{NO_BACKWARD}::test_an_asynchronous_rule_refuses_a_batch_without_a_backward",
    ),
    Mutant(
        "lightning-strategy-backward",
        STRATEGIES,
        'has_users_method(self, "backward")',
        "False",
        f"{LEAVES_OUT}[strategy]",
    ),
    Mutant(
        "lightning-plugin-backward",
        STRATEGIES,
        'has_users_method(self.precision_plugin, "backward")',
        "False",
        f"{LEAVES_OUT}[plugin]",
    ),
    Mutant("lightning-patched-backward", LIGHTNING, "name in vars(plugin)", "False", f"{LEAVES_OUT}[patch]"),
    Mutant(
        "lightning-iterator",
        STRATEGIES,
        'if "dataloader_iter" in',
        'if "" in',
        f"{SETUP}::test_a_step_that_takes_the_iterator_trains_on_every_batch",
    ),
    Mutant("lightning-scaled-loss", LIGHTNING, "if factor != 1:", "if False:", f"{CHANGED_LOSS}[callback-3]"),
    Mutant(
        "lightning-last-gradients",
        LIGHTNING,
        "return reads",
        "return False",
        f"{HOOKS}::test_the_step_finds_the_last_gradients[by_package-1]",
    ),
    Mutant(
        "lightning-rate",
        REACH,
        "if attributes & _LIGHTNING_OPTIMIZERS:",
        "if False:",
        f"{TOOLS}::test_a_learning_rate_that_the_step_decays_does_so_once_for_each_batch[DecaysThroughModule]",
    ),
    Mutant("trainer-wrapped-step", STEPS, "_is_called_directly(caller)", "True", f"{OVERLAP}[on_the_instance-1]"),
    Mutant(
        "trainer-wrapped-backward",
        STEPS,
        ' or not is_original(self._plain_backward, "accelerate"):',
        ":",
        f"{WRAPPED}::test_a_wrapper_around_the_backward_gets_the_real_loss_and_gradient",
    ),
    Mutant(
        "reach-bases-of-owner",
        REACH,
        "type(value).__mro__ if value is self._code.owner else (type(value),)",
        "(type(value),)",
        f"{TOOLS}::test_a_function_that_the_trainers_own_loss_calls_is_reached[WaveletTrainer]",
    ),
    Mutant(
        "reach-local-imports",
        REACH,
        "self._pending.extend(_imported_modules(names.imports, function))",
        "pass",
        f"{FURTHER}[imported_in_the_function]",
    ),
    Mutant(
        "reach-flat-arrays",
        REACH,
        "FLAT_ARRAYS = (array.array, bytearray)",
        "FLAT_ARRAYS = ()",
        f"{FURTHER}[rare_holders]",
    ),
    Mutant(
        "reach-thread-local",
        "safety/state/held.py",
        "threading.local if issubclass(kind, threading.local) else object",
        "object",
        f"{FURTHER}[rare_holders]",
    ),
    Mutant(
        "reach-object-arrays",
        REACH,
        "self._pending.append(Named(array.name, tuple(array.value.flat)))",
        "pass",
        f"{FURTHER}[rare_holders]",
    ),
    Mutant(
        "reach-attributes-of-tensors",
        REACH,
        "self.owners.append(Owner(*named, self.names.assigned))",
        "pass",
        f"{FURTHER}[rare_holders]",
    ),
    Mutant(
        "reach-shards",
        REACH,
        "self.shards.append(Named(name, items))",
        "pass",
        f"{FOUND}::test_the_shards_of_a_dataset_are_not_opened_but_lose_what_is_appended",
    ),
    Mutant(
        "metric-stale-state",
        "integrations/lightning_steps.py",
        "stack.enter_context(replaced_attributes(member, **stale))",
        "pass",
        f"{READS_METRIC}[state-0]",
    ),
    Mutant(
        "metric-stale-state-logged",
        "integrations/recording.py",
        "if isinstance(value, StaleState):",
        "if False:",
        f"{READS_METRIC}[logged state-3]",
    ),
]
