"""The guards of programs and their CUDA graphs."""

from ..mutant import Mutant


def mutant(name, file, snippet, replacement, test):
    return Mutant(f"programs-{name}", f"tape/programs/{file}.py", snippet, replacement, f"tests/tape/programs/{test}")


LATE = "test_transparency.py::test_a_late_change_outside_the_model_holds"
MIXING = "test_tracing.py::test_a_block_that_mixes_tokens_is_not_packed"
MUTANTS = [
    mutant("global-hook", "blocks", "if has_global_hooks():", "if False:", f"{LATE}[a hook for all modules]"),
    mutant(
        "replaced-forward",
        "tracing",
        "kind.forward is not traced",
        "False",
        f"{LATE}[the forward of a class]",
    ),
    mutant(
        "question",
        "tracing",
        "if not self.askers <= MADE_FOR_COMPILING:",
        "if False:",
        "test_transparency.py::test_a_block_that_asks_whether_it_is_compiled_stays_python",
    ),
    mutant(
        "slice",
        "proof",
        'raise NoProgramError("the block selects',
        'NoProgramError("the block selects',
        f"{MIXING}[emulated-the first tokens]",
    ),
    mutant(
        "write",
        "refusals",
        'raise NoProgramError(f"the block writes',
        'NoProgramError(f"the block writes',
        "test_tracing.py::test_an_effect_of_a_block_happens_once[emulated-a write through data]",
    ),
    mutant(
        "written-table",
        "prologue",
        "for node in read if isinstance",
        "for node in read if False and isinstance",
        f"{MIXING}[emulated-a factor that it writes to]",
    ),
    mutant(
        "drawn-table",
        "packing",
        "with proof.refusing_draws(device):",
        "if True:",
        f"{MIXING}[emulated-noise at each position]",
    ),
    mutant(
        "table-mode",
        "prologue",
        "if node in needed or _sets_a_mode(node):",
        "if node in needed:",
        "test_prologue.py::test_on_a_gpu[emulated-a table without autocast]",
    ),
    mutant(
        "busy-lane",
        "recordings",
        "return owner is None or not owner.pending",
        "return True",
        "test_graphs.py::test_several_forwards_before_one_backward[emulated-2]",
    ),
    mutant(
        "written-weight",
        "recordings",
        " and launch.held.are_untouched()",
        "",
        "test_graphs.py::test_a_write_before_the_backward_has_the_plain_loops_effect[emulated-in place-packed-float32]",
    ),
    mutant(
        "spare-gradient",
        "steps",
        "buffer[bucket.num_real :].zero_()",
        "pass",
        "test_graphs.py::test_kept_results_and_gradients_stay_through_later_steps[emulated]",
    ),
]
