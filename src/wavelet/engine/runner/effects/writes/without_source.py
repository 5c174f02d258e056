"""Judges a function of the user's whose source is gone, as under ``python -c``, by the names in its bytecode alone."""

from __future__ import annotations

import dis
from types import FunctionType

from wavelet.engine.runner.effects.writes.natives import may_write_by_name
from wavelet.engine.runner.effects.writes.objects import ARRAYS, Reader
from wavelet.engine.runner.effects.writes.scope import FunctionScope
from wavelet.engine.runner.effects.writes.sources import nested_in
from wavelet.engine.runner.effects.writes.tables import is_table
from wavelet.engine.runner.effects.writes.values import OTHER, CallArguments, Existing, Method, Values, union
from wavelet.engine.runner.effects.writes.writer import WriteKind
from wavelet.safety.state.reach import CONTAINERS, FLAT_ARRAYS
from wavelet.safety.state.user_code import is_library_file, names_in

_NUM_STEPS = 6
"""How many attributes and items are followed in a row. ``self.trainer.val_dataloaders[0].dataset.rows[i]`` has six."""


def read_without_source(scope: FunctionScope, arguments: CallArguments, reader: Reader) -> Values:
    """Take each of the function's writes to go to anything that it names, and return all of that."""
    code, objects, writer = scope.function.__code__, scope.objects, scope.writer
    names = names_in(code)
    variables = (*sorted(names.globals), *code.co_freevars)
    found = newest = union([arguments.flattened(), *map(scope.look_up, variables), *scope.defaults.values()])
    for _ in range(_NUM_STEPS):
        owners = tuple(value for value in newest if isinstance(value, Existing) and not value.is_of_library)
        attributes = (objects.attribute(owners, name) for name in sorted(names.attributes.whole))
        known = set(found)
        newest = tuple(value for value in union([*attributes, objects.contents(owners)]) if value not in known)
        found += newest

    owned = [value for value in found if isinstance(value, Existing) and not value.is_of_library]
    instructions = (instruction for nested in nested_in(code) for instruction in dis.get_instructions(nested))
    if any(map(may_write_by_name, names.attributes.whole)) or any(map(_is_write, instructions)):
        for value in owned:
            if issubclass(value.kind, (*CONTAINERS, *FLAT_ARRAYS, *ARRAYS)):
                writer.contents(value, WriteKind.ACCUMULATES)
    for value in owned:
        if is_table(value):  # pandas has too many methods that may write
            writer.contents(value, WriteKind.ACCUMULATES)
        for name in sorted(names.assigned.among(objects.attribute_names_of(value))):
            writer.attribute(value, name, WriteKind.ACCUMULATES)
    reader.call(tuple(filter(_is_users_function, found)), CallArguments(rest=OTHER))
    return OTHER


def _is_write(instruction: dis.Instruction) -> bool:
    """Whether an instruction writes to an item or a slice, or is an augmented assignment in any version of Python."""
    name = instruction.opname
    is_augmented = name.startswith("INPLACE_") or (name == "BINARY_OP" and instruction.argrepr.endswith("="))
    return is_augmented or name in ("STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR")


def _is_users_function(value: object) -> bool:
    function = value.function if isinstance(value, Method) else getattr(value, "value", None)
    return type(function) is FunctionType and not is_library_file(function.__code__.co_filename)
