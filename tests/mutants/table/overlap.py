"""Mutants of overlapping the whole batches of one update, or the batches of an asynchronous rule."""

from ..mutant import Mutant

CUDA = "devices/cuda.py"
HAZARDS = "waves/overlap/hazards.py"
STAGGERING = "engine/asynchronous/staggering.py"

LATE_WRITE = (
    "tests/engine/asynchronous/test_one_model.py::test_a_tensor_that_forwards_write_only_later_is_not_read_beside_them"
)
TESTS = "tests/engine/synchronous/overlap"
GUARDS = f"{TESTS}/test_guards.py"
WAITS = f"{GUARDS}::test_a_forward_that_would_disturb_the_backward_waits"
RUNS_ALONE = f"{GUARDS}::test_a_backward_that_no_wait_would_protect_runs_alone"
CARRIED = f"{GUARDS}::test_a_write_to_a_state_that_is_carried_over"
ORDERED = f"{TESTS}/test_streams.py::test_everything_is_ordered[native]"
VALLEY = f"{TESTS}/test_memory.py::test_two_waves_stay_within_a_quarter_above_one"

MUTANTS = [
    Mutant("overlap-gradient", HAZARDS, "if func in _ALWAYS or (", "if (", f"{WAITS}[reads_the_gradient]"),
    Mutant("overlap-freezing", HAZARDS, "(func in _ON_PARAMETERS and", "(False and", f"{WAITS}[freezes_for_a_while]"),
    Mutant("overlap-write", HAZARDS, "elif is_write(func, kwargs):", "elif False:", f"{WAITS}[writes_through_data]"),
    Mutant(
        "overlap-data",
        HAZARDS,
        "if func in _AS_GOOD_AS_WRITES:",
        "if False:",
        f"{WAITS}[replaces_the_data_of_a_tensor]",
    ),
    Mutant("overlap-norms", HAZARDS, "func in _NORMS or ", "", f"{WAITS}[scales_by_running_statistics]"),
    Mutant("overlap-operators", HAZARDS, " or is_operator(func)", "", f"{CARRIED}[operator]"),
    Mutant(
        "overlap-max-norm",
        HAZARDS,
        "if func in _MAY_RENORMALIZE:",
        "if False:",
        f"{GUARDS}::test_an_embedding_that_renormalizes_its_weight",
    ),
    Mutant("overlap-hook", HAZARDS, "if self._has_hook:", "if False:", f"{RUNS_ALONE}[hooks_an_activation]"),
    Mutant(
        "overlap-numpy", HAZARDS, "tensor.untyped_storage().resizable()", "True", f"{RUNS_ALONE}[writes_through_numpy]"
    ),
    Mutant(
        "overlap-memory",
        "waves/overlap/valley.py",
        "if not is_within():",
        "if True:\n            return\n        else:",
        VALLEY,
    ),
    Mutant(
        "overlap-inplace-option",
        "model/writes.py",
        'if func in WRITERS or kwargs.get("inplace"):',
        "if func in WRITERS:",
        f"{CARRIED}[inplace=True]",
    ),
    Mutant(
        "streams-saved",
        CUDA,
        "_record_stream(tensors, torch.cuda.current_stream(self._device))",
        "pass",
        f"{TESTS}/test_streams.py::test_no_forward_takes_the_memory_of_a_cached_table_that_a_backward_reads",
    ),
    Mutant("streams-additions", CUDA, "self.follow(self._last_additions.get(id(leaf)))", "pass", ORDERED),
    Mutant("streams-forwards", CUDA, "self.follow(self._last_forward)", "pass", ORDERED),
    Mutant("streams-end", CUDA, "self._streams[0].wait_stream(self._streams[1])", "pass", ORDERED),
    Mutant("staggering-read-twice", STAGGERING, "storage in self._read or ", "", f"{LATE_WRITE}[helper]"),
    Mutant("staggering-array", STAGGERING, " or not storage.resizable()", "", f"{LATE_WRITE}[array]"),
]
