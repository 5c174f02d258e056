"""Mutants of what keeps code from seeing a weight whose update is pending."""

from ..mutant import Mutant

PENDING = "engine/synchronous/exact_waves/pending.py"
OBSTACLES = "engine/synchronous/exact_waves/obstacles.py"

HAZARDS = "tests/engine/synchronous/exact_waves/test_like_ddp.py::test_the_main_hazards"

MUTANTS = [
    Mutant("exact-waits", PENDING, "part.transfer.wait()", "pass", HAZARDS),
    Mutant("exact-lookups-in-loss", PENDING, "self.watch_lookups()", "pass", HAZARDS),
    Mutant("exact-lookups", "engine/synchronous/core.py", "self.overlapping.pending.watch_lookups()", "pass", HAZARDS),
    Mutant("exact-views", OBSTACLES, "storage_users.has_other_user(tensor) or ", "", HAZARDS),
    Mutant("exact-optimizer", OBSTACLES, "type(member) not in SEPARABLE", "False", HAZARDS),
    Mutant("exact-hook", OBSTACLES, "has_observed_step(member)", "False", HAZARDS),
]
