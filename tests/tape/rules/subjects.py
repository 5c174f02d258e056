"""Lists what the rulebook has, and records which of its entries answer a call."""

from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from unittest import mock

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.boundaries import interceptors
from wavelet.tape.entry import modules  # noqa: F401  (it has a rule too)
from wavelet.tape.entry.mode import without_mode
from wavelet.tape.operators import dispatch
from wavelet.tape.operators.rulebook import COMPOSITES, LIBRARY_RULES, OUT_OF_PLACE, RULES
from wavelet.tape.savings import name_of

from .calls import GENERATORS
from .libraries import STAND_INS
from .operands import FORMS

_NAMESPACES = {"Tensor": Tensor, "torch": torch, "F": F}
_IN_PLACE, _COMPOSITE = "in place", "composite"


@dataclass(frozen=True)
class Subject:
    """An operator under test.

    Args:
        name: Its name with its namespace.
        call: What a program calls.
        generate: The generator of its arguments, or None if it has none.
        key: Its key in the tables of the rulebook.
        forms: The forms that its lazy operands take.
        may_be_spoiled: Whether some calls are made invalid on purpose.
    """

    name: str
    call: Callable
    generate: Callable | None
    key: object = None
    forms: tuple = FORMS
    may_be_spoiled: bool = True

    @property
    def rules(self):
        """The list in the rulebook itself. A function of ours that stands for a write is asked by that write."""
        is_ours = getattr(OUT_OF_PLACE.get(self.key), "__module__", "") or ""
        key = OUT_OF_PLACE[self.key] if is_ours.startswith("wavelet") else self.key
        return (LIBRARY_RULES if isinstance(key, str) else RULES).get(key, [])

    @property
    def entries(self):
        """The names of all that must answer some call."""
        others = [_IN_PLACE] * (self.key in OUT_OF_PLACE) + [_COMPOSITE] * (self.key in COMPOSITES)
        return {*(rule.__name__ for rule in self.rules), *others}

    @contextmanager
    def recording(self):
        """Yield a set, which gets the names of the `entries` that answer."""
        answered, rules = set(), self.rules

        def recorded(name, function):
            def record(*args, **kwargs):
                answer = function(*args, **kwargs)
                if answer is not None and (answer is not False or name != _IN_PLACE):
                    answered.add(name)
                return answer

            return record

        with ExitStack() as stack:
            stack.callback(rules.__setitem__, slice(None), list(rules))
            rules[:] = [recorded(rule.__name__, rule) for rule in rules]
            if self.key in OUT_OF_PLACE:
                stack.enter_context(mock.patch.object(dispatch, "_write", recorded(_IN_PLACE, dispatch._write)))
            if self.key in COMPOSITES:
                stack.enter_context(mock.patch.dict(COMPOSITES, {self.key: recorded(_COMPOSITE, COMPOSITES[self.key])}))
            yield answered


def qualified_name(operator):
    name = name_of(operator)
    if operator.__name__ == "__get__":
        return f"Tensor.{name}"
    for prefix, space in _NAMESPACES.items():
        if names := [known for known in (name, f"__{name}__") if getattr(space, known, None) is operator]:
            return f"{prefix}.{names[0]}"
    return f"{operator.__module__}.{name}"


def _generator_of(operator):
    name = name_of(operator)
    is_in_place = name.startswith("__i") and operator in OUT_OF_PLACE
    return GENERATORS.get(name.strip("_").removeprefix("i" * is_in_place))


def _tied(*args):
    """As `boundaries.pass_through_ddp` calls it."""
    with without_mode():
        return dispatch.run_lazily(interceptors.tied, args, {}, interceptors.tied)


def all_subjects():
    """Return a subject for each key of each table."""
    for_writes = {function for function in OUT_OF_PLACE.values() if qualified_name(function).startswith("wavelet")}
    operators = dict.fromkeys(key for key in (*RULES, *OUT_OF_PLACE, *COMPOSITES) if key not in for_writes)
    return [
        *(
            Subject(qualified_name(key), _tied if key is interceptors.tied else key, _generator_of(key), key)
            for key in operators
        ),
        *(Subject(name, STAND_INS.get(name), GENERATORS.get(name), name) for name in LIBRARY_RULES),
    ]
