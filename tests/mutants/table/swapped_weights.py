"""Mutants of what notices a weight that the loss swaps or writes."""

from ..mutant import Mutant

REWRITTEN = "engine/runner/features/rewritten.py"
SWAPS = "tests/optimizations/test_awaited.py"

MUTANTS = [
    Mutant(
        "deferred-assigned-weight",
        "optimizations/awaited.py",
        "func == _ASSIGN_DATA",
        "False",
        f"{SWAPS}::test_in_training[data]",
    ),
    Mutant(
        "deferred-uncounted-write",
        "optimizations/awaited.py",
        "owners is not None and",
        "False and",
        f"{SWAPS}::test_in_a_forward_without_gradients[copy to its own tensor]",
    ),
    Mutant(
        "deferred-swapped-tensor",
        "optimizations/skipping/postponed.py",
        "memory_of(tensor) != memory",
        "False",
        f"{SWAPS}::test_in_a_forward_without_gradients[swap_tensors]",
    ),
    Mutant(
        "microbatches-swapped-data",
        "engine/runner/attempts/forward_verification.py",
        "raise Refused(Code.CHANGES_STATE, text,",
        "Refused(Code.CHANGES_STATE, text,",
        f"{SWAPS}::test_in_training[data of a plain tensor]",
    ),
    Mutant(
        "skipping-same-tensors",
        REWRITTEN,
        "verifying():\n                self._require_same_tensors(changes)",
        "verifying():\n                pass",
        "tests/safety/checks/test_operator_observer.py::test_a_momentum_update_that_begins_later_is_applied_once"
        "[skipping-through_data]",
    ),
]
