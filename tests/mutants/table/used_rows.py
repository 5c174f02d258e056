"""Mutants of the update of a large table on its used rows."""

from ..mutant import Mutant

USED_ROWS = "tests/engine/synchronous/update/test_used_rows.py"

MUTANTS = [
    Mutant(
        "used-rows-moments",
        "optimizers/table_rows.py",
        "_are_nonzero(companions)",
        "_are_nonzero(companions[:2])",
        f"{USED_ROWS}::test_a_state_that_is_edited_unseen_by_torch_is_respected[exp_avg_sq]",
    ),
    Mutant(
        "used-rows-coupled-decay",
        "optimizers/table_rows.py",
        'not options.get("decoupled_weight_decay")',
        "False",
        f"{USED_ROWS}::test_it_has_the_same_bits_or_is_dense[coupled-decay]",
    ),
    Mutant(
        "used-rows-full-counter",
        "engine/synchronous/update/used_rows.py",
        "has_finished or ",
        "",
        f"{USED_ROWS}::test_a_table_learns_after_its_step_counter_has_stopped_growing",
    ),
    Mutant(
        "used-rows-kept-pages",
        "devices/zeros.py",
        "if as_bytes.amax():",
        "if False:",
        f"{USED_ROWS}::test_new_moments_are_zero_whatever_their_memory_held_and_spare_its_neighbours[True]",
    ),
    Mutant(
        "used-rows-held-gradient",
        "devices/zeros.py",
        " or not is_only_user_of_storage(gradient)",
        "",
        f"{USED_ROWS}::test_the_memory_of_the_gradient_is_used_again_unless_others_know_it[user]",
    ),
]
