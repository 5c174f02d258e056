"""Spells the arguments of a generated call in one of many ways, and sometimes makes them invalid."""

import torch
from torch import Tensor

_NUMPY_NAMES = {"dim": "axis", "keepdim": "keepdims"}


class Arguments:
    """A call's arguments by their names. Those that begin with an underscore are always passed by position.

    Args:
        keywords: The arguments that are always passed by name.
        in_order: The others, in the order of the operator's parameters.
    """

    def __init__(self, keywords=None, /, **in_order):
        self.in_order, self.keywords = in_order, keywords or {}
        self._unchecked = ()

    def never_spoiling(self, *names):
        """Name the arguments with whose wrong values torch reads beyond its memory, or fails only for some strides."""
        self._unchecked = names
        return self

    @classmethod
    def positional(cls, *values, **keywords):
        return cls(keywords, **{f"_{place}": value for place, value in enumerate(values)})

    def spelled(self, draw, *, is_method):
        """Return ``args`` and ``kwargs``."""
        names, values = list(self.in_order), list(self.in_order.values())
        fewest = max([is_method, *(place + 1 for place, name in enumerate(names) if name.startswith("_"))])
        count = len(names) if draw.chance(0.6) else draw.random.randint(fewest, len(names))
        kwargs = dict(zip(names[count:], values[count:], strict=True)) | self.keywords
        if draw.chance(0.1):
            kwargs = {_NUMPY_NAMES.get(name, name): value for name, value in kwargs.items()}
        if draw.chance(0.2):
            kwargs = dict(reversed(kwargs.items()))
        return tuple(values[:count]), kwargs

    def spoil(self, draw):
        """Change one argument, after which the call is probably invalid."""
        places = [
            (table, name) for table in (self.in_order, self.keywords) for name in table if name not in self._unchecked
        ]
        if places:
            table, name = draw.choice(*places[1:] or places)
            table[name] = _spoiled(draw, table[name])


def _spoiled(draw, value):
    if isinstance(value, Tensor):
        shape, dtype = list(value.shape), value.dtype
        if dtype == torch.long and value.numel() and draw.chance(0.5):
            index = torch.zeros(shape, dtype=dtype)
            index.view(-1)[-1] = draw.choice(-100, 50)  # which is probably at the padding
            return draw.tracked(index)
        kind = draw.choice("longer", "shorter", "size 1", "more dims", "fewer dims", "dtype")
        if kind in ("longer", "shorter", "size 1") and shape:
            dim = draw.random.randrange(len(shape))
            shape[dim] = {"longer": shape[dim] + 1, "shorter": max(1, shape[dim] - 1), "size 1": 1}[kind]
        shape = {"more dims": [draw.choice(1, 2), *shape], "fewer dims": shape[1:]}.get(kind, shape)
        if kind == "dtype":
            dtype = draw.choice(torch.float32, torch.float64, torch.long, torch.bool)
        return draw.ordinary(shape, dtype, (0.1, 1) if dtype.is_floating_point else (0, 1))
    if type(value) in (tuple, list) and value:
        items, place = list(value), draw.random.randrange(len(value))
        items[place : place + 1] = draw.choice([], [items[place]] * 2, [_spoiled(draw, items[place])])
        return type(value)(items)
    if type(value) is int:
        return draw.choice(0, 7, -7, value + 1, float(value), None, True)
    if type(value) is float:
        return draw.choice(-value, 0.0, 1e40, None)
    return draw.choice(None, 1, "wrong")
