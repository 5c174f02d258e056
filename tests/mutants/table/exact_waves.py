"""Mutants of what keeps code from seeing a weight whose update is pending."""

from ..mutant import Mutant

PENDING = "engine/synchronous/exact_waves/pending.py"
OBSTACLES = "engine/synchronous/exact_waves/obstacles.py"
LOOKUPS = "_utils/_torch/lookups.py"

TESTS = "tests/engine/synchronous/exact_waves"
HANDLER = f"{TESTS}/test_pending.py::test_a_signal_handler_sees_whole_updates_and_repeats_none"
HAZARDS = f"{TESTS}/test_like_ddp.py::test_the_main_hazards"

MUTANTS = [
    Mutant("exact-waits", PENDING, "part.transfer.wait()", "pass", HAZARDS),
    Mutant("exact-lookups-in-loss", PENDING, "self.watch_lookups()", "pass", HAZARDS),
    Mutant("exact-lookups", "engine/synchronous/core.py", "self.overlapping.pending.watch_lookups()", "pass", HAZARDS),
    Mutant("exact-views", OBSTACLES, "not is_only_user_of_storage(tensor) or ", "", HAZARDS),
    Mutant("exact-handlers", PENDING, "with interrupts_later(), self._lock:", "with self._lock:", HANDLER),
    Mutant("exact-state", LOOKUPS, "            finish_updates([weight])\n", "            pass\n", HAZARDS),
    Mutant("exact-assigned-data", LOOKUPS, 'if name == "data":', "if False:", HAZARDS),
    Mutant("exact-optimizer", OBSTACLES, "type(member) not in SEPARABLE", "False", HAZARDS),
    Mutant("exact-hook", OBSTACLES, "has_observed_step(member)", "False", HAZARDS),
]
