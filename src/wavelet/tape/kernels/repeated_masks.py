"""Gives torch's own dropout the fast mask of a random state from which an optimized forward has drawn one.

A reversible network restores the random state to repeat its dropout, and may do so in a backward, under a transform or
outside any module. No handler of a forward sees that call, so it is recognized by the seed that it would draw.
"""

import math
import weakref
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.bernoulli import intercept_bernoulli
from wavelet._utils._torch.optimizers import add_step_listener, remove_step_listener
from wavelet._utils._torch.patches import Patch
from wavelet.devices.attention.problem import Dropout
from wavelet.devices.dropout import Mask, draw_seed
from wavelet.tape.forward import ForwardPass, ModelState

_MAX_MASKS = 2**14
"""How many seeds are remembered: those of forty forwards with a hundred layers."""
_MAX_STEPS = 8
"""After so many steps of any optimizers a mask's backward is over, and the same seed means that a run begins anew."""


class _Drawn(NamedTuple):
    """A fast mask, of which ``kept()`` gives the elements."""

    rate: float
    size: int
    kept: Callable[[], Tensor]
    step: int


class _RecentMasks:
    """The latest fast masks of the process, by their seeds."""

    def __init__(self) -> None:
        self._by_seed: OrderedDict[int, _Drawn] = OrderedDict()
        self._step = 0

    def install(self, stack: ExitStack) -> None:
        stack.callback(self._by_seed.clear)
        add_step_listener(self._count_step)
        stack.callback(remove_step_listener, self._count_step)
        intercept_bernoulli(stack, self._repeat)

    def add(self, mask: Mask, shape: Sequence[int], kept: Callable[[], Tensor]) -> None:
        self._by_seed[mask.seed] = _Drawn(mask.rate, math.prod(shape), kept, self._step)
        self._by_seed.move_to_end(mask.seed)
        if len(self._by_seed) > _MAX_MASKS:
            self._by_seed.popitem(last=False)

    def _count_step(self, *_: object) -> None:
        self._step += 1

    def _repeat(self, shape: torch.Size, probability: float) -> Tensor | None:
        drawn = self._by_seed.get(draw_seed(torch.default_generator.clone_state()))
        if drawn is None or self._step - drawn.step > _MAX_STEPS:
            return None
        if (probability, shape.numel()) != (1 - drawn.rate, drawn.size):
            return None
        draw_seed()  # so that the next mask is found too
        return drawn.kept().reshape(shape)


_RECENT = _RecentMasks()
_PATCH = Patch("repeated masks", _RECENT.install)
_patching_models: weakref.WeakSet[ModelState] = weakref.WeakSet()


def draw_mask(forward: ForwardPass, rate: float, shape: Sequence[int]) -> Mask:
    """Draw the mask for dropout on a tensor of this dense shape."""
    _keep_patched(forward.model)
    mask = Mask.draw(rate)
    _RECENT.add(mask, shape, lambda: mask.kept(shape))
    return mask


def draw_attention_mask(forward: ForwardPass, rate: float, scores_shape: tuple[int, int, int, int]) -> Dropout:
    """Draw the mask for attention weights of the shape (samples, heads, queries, keys)."""
    _keep_patched(forward.model)
    mask = Mask.draw(rate)
    dropout = Dropout(*mask)
    _RECENT.add(mask, scores_shape, lambda: torch.from_numpy(dropout.kept(*dropout.tags(scores_shape))))
    return dropout


def _keep_patched(model: ModelState) -> None:
    """The patch begins with a model's first fast mask, so that the dropout of small models pays nothing for it."""
    if model not in _patching_models:
        _patching_models.add(model)
        _PATCH.apply_during_life_of(model)
