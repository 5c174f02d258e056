"""The guards of padding in sequences of floats."""

from ..mutant import Mutant

TESTS = "tests/optimizations/skipping/test_features.py"

MUTANTS = [
    Mutant(
        "lengths-keep-silence",
        "batch/padding.py",
        "if self.length_field:\n            real |=",
        "if False:\n            real |=",
        f"{TESTS}::test_silence_at_the_end_of_a_sequence_is_no_padding",
    ),
    Mutant(
        "lengths-budget",
        "engine/runner/choosing/fast_paths.py",
        "not self._is_bounded and not self._model.is_sharded",
        "not self._model.is_sharded",
        f"{TESTS}::test_features_are_not_skipped_under_a_budget",
    ),
    Mutant(
        "lengths-sharded",
        "engine/runner/choosing/fast_paths.py",
        " and not self._model.is_sharded and",
        " and",
        "tests/optimizations/skipping/test_skipping_ranks.py::test_sharded_ranks_skip_no_features",
    ),
    Mutant(
        "lengths-repeatable",
        "engine/runner/choosing/fast_paths.py",
        " and context.can_repeat",
        "",
        f"{TESTS}::test_features_are_skipped_only_in_a_batch_that_can_be_repeated",
    ),
]
