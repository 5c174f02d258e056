"""Names each use that a forward makes of padding, so that a batch with a new use is audited before it counts.

A layer that sends no gradient to the padding cannot show that it has skipped by the wrong padding. So which layer skips
by which padding, at which of its calls, belongs to the program that an audit has seen.

For example, a loss embeds its queries and then its documents, and only the documents are padded. It then has the use
"call 2 of 'layers.*.out.weight' skipping the padding of call 2 of 'words.weight'", and none for the first calls.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from functools import lru_cache
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.tensors import without_dispatch_modes
from wavelet._utils.blame import delegate
from wavelet.batch.layouts import Layout
from wavelet.model.program import calling_line
from wavelet.optimizations.skipping.arguments import is_full_slice
from wavelet.optimizations.skipping.postponed import MAX_REMEMBERED

_NUMBER_IN_PATH = re.compile(r"\.\d+(?=\.|$)")


class PaddingUses:
    """Records how one forward uses each padding.

    Args:
        weight_names: The names of the model's parameters, by id.
        read: The names of the paddings that the loss is known to read.

    Attributes:
        by_padding: The names of the uses, by the name of the layout whose padding they concern.
    """

    def __init__(self, weight_names: Mapping[int, str], read: Container[str]) -> None:
        self._read = read
        self._weight_names = weight_names
        self._num_calls: Counter[int] = Counter()  # by the ids of the weights
        self._texts: list[tuple[str, Tensor]] = []
        self._num_inputs = 0
        self.by_padding: dict[str, set[str]] = {}

    def count_call(self, weight: Tensor) -> str:
        """Count a call of a layer or of a table, and return its name."""
        if not isinstance(weight, nn.Parameter):  # it is made anew for each call, so its id tells nothing
            return _name_of_call(tuple(weight.shape), 1)
        key = id(weight)
        self._num_calls[key] += 1
        return _name_of_call(self._weight_names.get(key) or tuple(weight.shape), self._num_calls[key])

    def name_of_text(self, call: str, ids: Tensor) -> str:
        """Return the name of the first call that has looked up these ids, since all such calls have one padding."""
        with without_dispatch_modes():  # selective checkpointing must see the same operators when it recomputes
            for name, earlier in self._texts:
                if ids.equal(earlier):
                    return name
        self._texts.append((call, ids))
        return call

    def count_input(self) -> str:
        """Count activations whose padding a mask shows, and return their name."""
        self._num_inputs += 1
        return f"masked input {self._num_inputs}"

    def allowed(self, layout: Layout) -> Layout:
        """Return the layout itself, or a copy that skips nothing if the loss is known to read its padding."""
        return layout.without_padding() if layout.name in self._read else layout

    def note_layer(self, call: str, layout: Layout) -> None:
        """Note that a call of a layer skips the padding of a layout, which has some."""
        self._note(layout, f"{call} skipping the padding of {layout.name}")

    def note_range(self, index: tuple[Any, ...], layout: Layout) -> None:
        """Note slices of the samples and positions that include padding, as ``x[:, :8]`` does only for short texts."""
        ranges = index[:2]
        if layout.num_skipped and all(map(_is_range, ranges)) and not all(map(is_full_slice, ranges)):
            self._note_padded([layout.real.view(layout.grid)[ranges]], layout)

    def note_parts(self, func: Any, args: Any, kwargs: dict[str, Any], layout: Layout) -> None:
        """Note the padded parts that ``narrow``, ``split`` and their like cut from the samples or the positions."""
        values, *options = args
        dim_position = 0 if func.__name__ == "narrow" else 1
        dim = options[dim_position] if len(options) > dim_position else kwargs.get("dim", 0)
        if not layout.num_skipped or type(dim) is not int or dim % values.dim() > 1:
            return
        real = layout.real.view(*layout.grid, *[1] * (values.dim() - 2))
        parts = delegate(func, real, *options, **kwargs)
        self._note_padded([parts] if isinstance(parts, Tensor) else parts, layout)

    def note_union(self, layout: Layout) -> None:
        """Note that real tokens of one text meet the padding of another."""
        self._note(layout, f"the union of {layout.name}")

    def _note_padded(self, parts: Sequence[Tensor], layout: Layout) -> None:
        """Note the parts with padding. All but the first count as one, since their number may grow with the width."""
        for number, real in enumerate(parts):
            if not real.all():
                which = "a later" if number else "the first"
                self._note(layout, f"{which} range with the padding of {layout.name} in {calling_line()}")

    def _note(self, layout: Layout, use: str) -> None:
        self.by_padding.setdefault(layout.name, set()).add(use)


def _is_range(item: Any) -> bool:
    """Whether an index is a slice of numbers. Reading a bound that is on a GPU would make the host wait."""
    if type(item) is not slice:
        return False
    return not any(isinstance(bound, Tensor) and not bound.is_cpu for bound in (item.start, item.stop, item.step))


@lru_cache(maxsize=MAX_REMEMBERED)
def _name_of_call(weight: str | tuple[int, ...], number: int) -> str:
    """Layers and experts that differ only in their numbers count as one, since a forward may call any of them."""
    name = repr(_NUMBER_IN_PATH.sub(".*", weight)) if isinstance(weight, str) else f"a weight of shape {weight}"
    return f"call {number} of {name}"
