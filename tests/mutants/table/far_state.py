"""Mutants of what calls a step once if it may write to state that no snapshot holds."""

from ..mutant import Mutant

GUARD = "engine/runner/effects/guard.py"
WRITES = "engine/runner/effects/writes"
TESTS = "tests/engine/runner/effects/test_writes.py"
TABLES = "tests/engine/runner/effects/test_tables.py"
BEYOND = f"{TESTS}::test_state_beyond_a_limit_is_the_plain_loops"

MUTANTS = [
    Mutant("far-state", GUARD, "elif self._unrestored_write:", "elif False:", f"{BEYOND}[list_among_many-training-0]"),
    Mutant(
        "far-state-object",
        f"{WRITES}/writer.py",
        "self._counts(change, is_of_library=target.is_of_library)",
        "False",
        f"{BEYOND}[list_among_many-training-0]",
    ),
    Mutant(
        "far-state-global",
        f"{WRITES}/writer.py",
        "not self._restored.has_global(variables, name)",
        "False",
        f"{BEYOND}[counter_of_a_library-training-0]",
    ),
    Mutant(
        "far-state-cell",
        f"{WRITES}/writer.py",
        "not self._restored.has_cell(cell)",
        "False",
        f"{BEYOND}[variable_of_an_initializer-training-0]",
    ),
    Mutant(
        "far-state-table",
        f"{WRITES}/natives.py",
        "not only_reads(name, arguments)",
        "False",
        f"{TABLES}::test_a_table_that_is_written_is_the_plain_loops[list_in_a_cell-evaluation-4]",
    ),
    Mutant(
        "far-state-table-in-place",
        f"{WRITES}/tables.py",
        " and not may_be_in_place",
        "",
        f"{TABLES}::test_a_table_that_is_written_is_the_plain_loops[reading_method_in_place-evaluation-4]",
    ),
    Mutant(
        "far-state-table-property",
        f"{WRITES}/objects.py",
        "self._member(owner, _users_classes_of(owner), name)",
        "()",
        f"{TABLES}::test_what_a_subclass_writes_counts_once[property]",
    ),
    Mutant(
        "far-state-table-lookup",
        f"{WRITES}/objects.py",
        "for name in LOOKUP_METHODS",
        "for name in ()",
        f"{TABLES}::test_what_a_subclass_writes_counts_once[column_as_an_attribute]",
    ),
    Mutant(
        "far-state-grows",
        f"{WRITES}/search.py",
        "outline in self._harmless",
        "self._harmless",
        f"{TESTS}::test_state_that_grows_beyond_a_limit_gains_until_then",
    ),
    Mutant(
        "far-state-numpy",
        f"{WRITES}/writer.py",
        " and not target.is_exported",
        "",
        f"{BEYOND}[tensor_through_numpy-training-0]",
    ),
    Mutant(
        "far-state-unseen",
        f"{WRITES}/writer.py",
        "isinstance(target, Unseen) and not self._is_in_library",
        "False",
        f"{BEYOND}[cached_function-training-0]",
    ),
    Mutant(
        "far-state-import",
        f"{WRITES}/scope.py",
        "and _is_users_module(path)",
        "and False",
        f"{BEYOND}[first_import-training-0]",
    ),
]
