"""The globals and attributes that a function's bytecode names.

For example, ``self.args.weight *= decay`` names the global ``decay`` and the attributes ``args`` and ``weight``. It
assigns ``weight``, which it names right after ``args``.
"""

from __future__ import annotations

import dis
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType

_MAX_REMEMBERED_FUNCTIONS = 4096
"""More than a loss reaches. There is a limit since a program may compile functions without end."""
_ONLY_COPY = frozenset({"COPY", "DUP_TOP", "EXTENDED_ARG"})
"""These may stand between an object and its attribute, as in an augmented assignment."""


@dataclass
class AttributeNames:
    """Some names of attributes. ``affixes`` begin or end computed ones, as in ``getattr(self, f"{stage}_meter")``."""

    whole: set[str] = field(default_factory=set)
    affixes: set[str] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self.whole) + len(self.affixes)

    def among(self, names: Collection[str]) -> set[str]:
        """Return those of an object's ``names`` that are meant."""
        found = self.whole.intersection(names)
        if self.affixes:
            prefixes = tuple(affix for affix in self.affixes if affix.endswith("_"))
            suffixes = tuple(affix for affix in self.affixes if affix.startswith("_"))
            found.update(name for name in map(str, names) if name.startswith(prefixes) or name.endswith(suffixes))
        return found

    def add_texts(self, texts: Collection[str]) -> None:
        """Add the strings of a function that computes names."""
        self.whole.update(texts)
        self.affixes.update(text for text in texts if text.strip("_") not in (text, ""))

    def update(self, other: AttributeNames) -> None:
        """Add all of another's."""
        self.whole |= other.whole
        self.affixes |= other.affixes


@dataclass
class CodeNames:
    """What some code names. Python's own names, such as ``__class__``, are left out.

    Args:
        globals, attributes: all of them.
        imports: the names of the Python modules that it imports, without any leading dots.
        assigned: the attributes that it assigns or deletes.
        pairs: each attribute with the variable or attribute right before it.
    """

    globals: set[str] = field(default_factory=set)
    attributes: AttributeNames = field(default_factory=AttributeNames)
    imports: set[str] = field(default_factory=set)
    assigned: AttributeNames = field(default_factory=AttributeNames)
    pairs: set[tuple[str, str]] = field(default_factory=set)

    def update(self, other: CodeNames) -> None:
        """Add what other code names."""
        self.globals |= other.globals
        self.attributes.update(other.attributes)
        self.assigned.update(other.assigned)
        self.imports |= other.imports
        self.pairs |= other.pairs


@lru_cache(maxsize=_MAX_REMEMBERED_FUNCTIONS)
def names_in(code: CodeType) -> CodeNames:
    """Return what a function and those inside it name. The result is shared, and must not be changed."""
    names = CodeNames()
    previous = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname in _ONLY_COPY:
            continue
        name = _name_in(instruction)
        if instruction.opname == "IMPORT_NAME":
            names.imports.add(instruction.argval)
        elif name and instruction.opname.endswith("_GLOBAL"):
            names.globals.add(name)
        elif name and instruction.opcode in dis.hasname:
            names.attributes.whole.add(name)
            names.pairs.add((previous, name))
            if instruction.opname in ("STORE_ATTR", "DELETE_ATTR"):
                names.assigned.whole.add(name)
        previous = name

    texts = [text for text in code.co_consts if isinstance(text, str) and text.isidentifier()]
    texts = [text for text in texts if not text.startswith("__")]
    if "getattr" in names.globals:
        names.attributes.add_texts(texts)
    if "setattr" in names.globals:
        names.assigned.add_texts(texts)

    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names.update(names_in(constant))
    return names


def _name_in(instruction: dis.Instruction) -> str:
    """Return the variable or the attribute that an instruction uses, or an empty string."""
    if not any(instruction.opcode in opcodes for opcodes in (dis.hasname, dis.haslocal, dis.hasfree)):
        return ""
    argument = instruction.argval
    name: str = argument[-1] if isinstance(argument, tuple) else argument  # Python 3.13 loads two variables at once
    return "" if name.startswith("__") else name
