"""Draws the operands of one call: lazy ones in all their forms, or the ordinary tensors that these stand for.

A shape is written in letters: B samples, T positions, S the positions of keys, N = B * T tokens, H heads, G groups of
keys, D and E features, and 1. The same seed gives the same choices and the same known values on each side.
"""

import math
import random

import torch
from torch import nn

from wavelet.tape.lazy.parts import Marked, Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import strides_of
from wavelet.tape.lazy.tokens import RealTokens, placed, token_dims
from wavelet.tape.operators.call import OperatorCall

LAYOUTS = "BTD", "BTD", "BTD", "BHTD", "ND", "TBD", "BDT", "BTHD", "BT", "N", "BHTS"
PACKED = "packed", "packed", "waiting", "other tokens"
FORMS = *PACKED, "marked", "scattered marks", "known", "hidden", "softmax zeros"
_OTHER_PADDING_SCALE = 8
"""So large that the padding wins each maximum that it takes part in."""


class Draw:
    """The random choices of one case.

    Args:
        seed: Anything that seeds `random.Random`.
        tape: The tape of the lazy operands. Without one, they are ordinary tensors.
        has_other_padding: Whether all unknown entries have other values.
        forms: The forms of lazy operands for which a generator names none.

    Attributes:
        leaves: The tensors that get a gradient.
        tensors: All operands, and the bases of those that are views.
        has_extremes: Whether an operand has entries that are infinite or nearly so.
    """

    def __init__(self, seed, tape=None, *, has_other_padding=False, forms=FORMS):
        self.random = random.Random(seed)
        self.leaves, self.tensors = [], []
        self.has_extremes = False
        self._tape, self._has_other_padding, self._forms = tape, has_other_padding, forms
        self._generator = torch.Generator().manual_seed(self.random.getrandbits(32))
        self.dtype = self.choice(*[torch.float64] * 4, *[torch.float32] * 4, torch.bfloat16)
        self.autocasts = self.dtype != torch.float64 and self.chance(0.25)
        self.grad_mode = self.choice(*[torch.enable_grad] * 12, torch.no_grad, torch.no_grad, torch.inference_mode)
        self.is_in_forward = self.chance(0.5)
        self.sizes = self._sizes()
        self.resize()

    def resize(self, **sizes):
        """Set some sizes and draw the padding. No operand may have been drawn yet."""
        self.sizes |= sizes
        self.sizes["N"] = self.sizes["B"] * self.sizes["T"]
        self.is_real = {"T": self._padded(self.sizes["T"]), "S": self._padded(self.sizes["S"])}
        if self.sizes["S"] == self.sizes["T"]:
            self.is_real["S"] = self.is_real["T"]
        self._shared_tokens = {}

    def choice(self, *options):
        return self.random.choice(options)

    def chance(self, probability):
        return self.random.random() < probability

    def some(self, **options):
        """Return each of these options with a chance of a third."""
        return {name: value for name, value in options.items() if self.chance(1 / 3)}

    def layout(self):
        return self.choice(*LAYOUTS)

    def shape(self, letters):
        """Return the shape that some letters name. Numbers may stand in their place."""
        return tuple(self.sizes.get(letter, letter) for letter in letters)

    def dim(self, letters):
        """Return a dimension, which is a feature in at least half of the cases that have one."""
        features = [dim for dim, letter in enumerate(letters) if letter not in "BTN"]
        dim = self.choice(*features) if features and self.chance(0.5) else self.random.randrange(len(letters))
        return dim - len(letters) * self.chance(0.5)

    def broadcast(self, letters):
        """Return letters that are broadcast to these."""
        if self.chance(0.5):
            return letters
        kept = "".join("1" if self.chance(0.4) else letter for letter in letters)
        return kept[self.choice(0, 0, self.random.randint(0, len(kept))) :]

    def real(self, letters):
        """Return the mask of the real tokens, in a shape that is broadcast to these letters. Keys go before queries."""
        if "N" in letters:
            return placed(self.is_real["T"].view(-1, *[1] * (len(letters) - 1)), (letters.index("N"),), self.shape("N"))
        position = "S" if "S" in letters else "T"
        if "B" not in letters or position not in letters:
            return torch.ones([1] * len(letters), dtype=torch.bool)
        flat = self.is_real[position].view(-1, *[1] * (len(letters) - 2))
        return placed(flat, (letters.index("B"), letters.index(position)), self.shape("B" + position))

    def mask(self, letters):
        """Return a boolean mask that keeps the real tokens, some of them, or any entries."""
        kind = self.choice("real", "real", "real", "fewer", "any")
        kept = self.coins(self.shape(self.broadcast(letters)), 0.7)
        if kind == "any":
            return self.tracked(kept)
        return self.tracked(self.real(letters).clone() if kind == "real" else self.real(letters) & kept)

    def coins(self, shape, probability):
        return torch.rand(shape, generator=self._generator) < probability

    def values(self, shape, dtype, bounds=None):
        """Return normal numbers, or uniform ones from the first of the ``bounds`` to below the second."""
        if dtype == torch.bool:
            return self.coins(shape, 0.5)
        if not dtype.is_floating_point:
            low, high = map(math.ceil, bounds or (-3, 4))
            return torch.randint(low, max(high, low + 1), shape, generator=self._generator, dtype=dtype)
        if bounds is None:
            return torch.randn(shape, generator=self._generator).to(dtype)
        return torch.empty(shape).uniform_(*bounds, generator=self._generator).to(dtype)

    def ordinary(self, letters, dtype=None, bounds=None):
        """Return an ordinary operand, which may be trained and need not be contiguous."""
        shape = self.shape(letters)
        values = _with_strides(self.values(shape, dtype or self.dtype, bounds), self._strides(shape))
        return self.tracked(self.maybe_trained(values))

    def weight(self, letters):
        values = self.values(self.shape(letters), self.dtype)
        return self.tracked(self.maybe_trained(nn.Parameter(values, requires_grad=False)))

    def either(self, letters, dtype=None, bounds=None):
        """Return a lazy operand or an ordinary one."""
        return (self.lazy if self.chance(0.5) else self.ordinary)(letters, dtype, bounds)

    def lazy(self, letters, dtype=None, bounds=None, *, forms=None):
        """Return a lazy operand in one of some forms. It may be a view of another."""
        dtype, form = dtype or self.dtype, self.choice(*(forms or self._forms))
        if form in ("hidden", "softmax zeros"):
            if dtype.is_floating_point and bounds is None and letters:
                return self.tracked(self._after_mask(letters, dtype, takes_softmax=form == "softmax zeros"))
            form = "marked"
        view = self.choice(*[None] * 8, "alias", "expanded")
        if view == "expanded" and "D" in letters:
            base = self.tracked(self._source(letters.replace("D", "1"), dtype, bounds, form))
            return self.tracked(base.expand(self.shape(letters)))
        tensor = self.tracked(self._source(letters, dtype, bounds, form))
        return self.tracked(tensor[...]) if view == "alias" else tensor

    def tracked(self, tensor):
        self.tensors.append(tensor)
        return tensor

    def maybe_trained(self, tensor):
        if self.chance(0.75) and tensor.is_floating_point():
            self.leaves.append(tensor.requires_grad_())
        return tensor

    def _sizes(self):
        sizes = {
            "B": self.choice(1, 2, 3, 3),
            "T": self.choice(1, 2, 3, 4, 4, 5, 5, 6),
            "H": self.choice(1, 2, 2, 4),
            "D": self.choice(1, 2, 4, 4, 6),
            "E": self.choice(1, 3, 5),
        }
        if self.chance(0.2):
            sizes = dict.fromkeys(sizes, self.choice(2, 3, 4))
        sizes["S"] = self.choice(sizes["T"], sizes["T"], 3)
        sizes["G"] = self.choice(sizes["H"], sizes["H"], 1)
        return {**sizes, "1": 1}

    def _padded(self, width):
        num_samples = self.sizes["B"]
        kind = self.choice("right", "right", "right", "left", "holes", "none")
        lengths = self.values((num_samples, 1), torch.long, (1, width + 1))
        is_real = torch.arange(width) < (lengths + width if kind == "none" else lengths)
        if kind == "holes":
            is_real = self.coins(is_real.shape, 0.6)
            is_real[0, self.random.randrange(width)] = True
        return is_real.flip(1) if kind == "left" else is_real

    def _strides(self, shape):
        """Return contiguous strides, those of a permutation, or those of a slice."""
        kind = self.choice(*["contiguous"] * 4, "permuted", "permuted", "gaps")
        order = self.random.sample(range(len(shape)), len(shape)) if kind == "permuted" else range(len(shape))[::-1]
        strides, step = [0] * len(shape), 1
        for dim in order:
            strides[dim] = step
            step *= shape[dim] + (kind == "gaps")
        return tuple(strides)

    def _tokens(self, letters, form):
        """Return the token dimensions and their real tokens, which most operands share."""
        position = "T" if "T" in letters else "S"
        shape = self.shape(letters)
        dims = token_dims(shape, [letters.index(letter) for letter in f"B{position}N" if letter in letters])
        is_real = self.is_real["T" if "N" in letters else position]
        if math.prod(shape[dim] for dim in dims) != is_real.numel():
            is_real = self.coins([shape[dim] for dim in dims], 0.7)
        elif form == "other tokens":
            is_real = is_real ^ self.coins(is_real.shape, 0.2)
        elif dims != tuple(sorted(dims)) and self.chance(0.5):  # as a model that has the positions first packs them
            dims, is_real = dims[::-1], is_real.t()
        else:
            return dims, self._shared_tokens.setdefault(id(is_real), RealTokens(is_real))
        return dims, RealTokens(is_real if is_real.any() else ~is_real)

    def _source(self, letters, dtype, bounds, form):
        shape = self.shape(letters)
        dims, tokens = self._tokens(letters, form)
        grid = [shape[dim] for dim in dims]
        unknown = placed(~tokens.is_real.view(-1, *[1] * (len(shape) - len(dims))), dims, grid) if dims else None
        if form == "scattered marks":
            unknown = self.coins(self.shape(self.broadcast(letters)), 0.25)
        elif form == "known" or unknown is None:
            unknown = torch.tensor(False)
        elif form == "marked" and "S" in letters:
            unknown = unknown | ~self.real(letters)

        values, other = self.values(shape, dtype, bounds), self.values(shape, dtype, bounds)
        if self._has_other_padding:
            is_unbounded = bounds is None and dtype.is_floating_point
            values = torch.where(unknown, _OTHER_PADDING_SCALE * other if is_unbounded else other, values)
        leaf, strides, are_strides_known = self.maybe_trained(values), self._strides(shape), self.chance(0.85)
        true = _with_strides(leaf, strides)
        if self._tape is None:
            return true

        call = OperatorCall(_with_strides, (leaf, strides), {}, self._tape)
        claimed = strides_of(true) if are_strides_known else None
        if form not in PACKED or not dims:
            stand_ins = leaf.masked_fill(unknown, 0)
            return call.result(Marked(stand_ins, unknown, tokens, claimed, stays_lazy=True))
        rows = LazyRows(tokens.pack(leaf, dims, grid))
        if form == "waiting":
            rows = call.rows(lambda _, rows: rows.clone(), rows, waits=True)
        return call.result(Packed(rows, tokens, dims, shape, claimed))

    def _after_mask(self, letters, dtype, *, takes_softmax):
        """Return scores to which a mask was added, or their softmax."""
        scores = self._source(letters, dtype, None, "marked")
        low = self.choice(torch.finfo(dtype).min, torch.finfo(dtype).min, -math.inf, -2e30)
        scores = scores + torch.zeros((), dtype=dtype).where(self.real(letters), low)
        self.has_extremes = True
        if not takes_softmax:
            return scores
        positions = [letters.index(letter) for letter in "STN" if letter in letters]
        return scores.softmax(positions[0] if positions else -1)


def _with_strides(values, strides):
    return torch.empty_strided(values.shape, strides, dtype=values.dtype).copy_(values)
