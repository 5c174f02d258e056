"""The special methods that code runs without naming them, as ``a + b`` runs ``__add__``."""

from __future__ import annotations

from types import FunctionType

_BINARY_OPERATORS = (
    *("add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "divmod", "pow"),
    *("lshift", "rshift", "and", "or", "xor"),
)
_OPERATOR_METHODS = frozenset(
    {
        *(f"__{form}{operator}__" for operator in _BINARY_OPERATORS for form in ("", "r", "i")),
        *("__neg__", "__pos__", "__abs__", "__invert__", "__lt__", "__le__", "__gt__", "__ge__", "__eq__", "__ne__"),
        *("__getitem__", "__setitem__", "__delitem__", "__missing__", "__contains__"),
    }
)
CALLED_WITHOUT_NAME = _OPERATOR_METHODS | {
    *("forward", "__call__", "__enter__", "__exit__", "__len__", "__iter__", "__reversed__", "__next__"),
    *("__getattr__", "__getattribute__", "__setattr__", "__delattr__", "__get__", "__set__", "__delete__"),
    *("__bool__", "__int__", "__index__", "__float__", "__complex__", "__array__"),
    *("__round__", "__trunc__", "__floor__", "__ceil__"),
}
"""The methods that code runs without naming them. Creating, copying and printing are left out, since those methods
would name every attribute of an object."""
_COMPUTE_NAMES = frozenset({"getattr", "setattr", "delattr", "vars", "__dict__", "__setattr__"})
"""With these an operator method turns its argument into the name of an attribute."""


def has_operator_that_computes_names(kind: type) -> bool:
    """Whether a class defines an operator that turns its argument into the name of an attribute."""
    methods = (vars(kind)[name] for name in _OPERATOR_METHODS.intersection(vars(kind)))
    return any(
        _COMPUTE_NAMES.intersection(method.__code__.co_names) for method in methods if type(method) is FunctionType
    )
