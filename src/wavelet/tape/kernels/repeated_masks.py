"""Gives dropout the same mask from the same random state, although only an optimized forward has fast masks.

A reversible network restores the random state to repeat its dropout, and may do so in a backward, under a transform or
outside any module. No handler of a forward sees that call, so it is recognized by the seed that it would draw,
and gets the fast mask. If torch has run the model first, under a mode, a transform or a direct
``model.forward(x)``, a forward gets torch's mask.
"""

import math
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.bernoulli import intercept_bernoulli
from wavelet._utils._torch.modules import directly_run_module
from wavelet._utils._torch.optimizers import add_step_listener, remove_step_listener
from wavelet._utils._torch.patches import Patch
from wavelet.devices.attention.problem import Dropout
from wavelet.devices.dropout import Mask, draw_seed
from wavelet.tape.entry.scopes import MARK, leave_alone, scope_of
from wavelet.tape.forward import ForwardPass, ModelState, here

_MAX_MASKS = 2**14
"""How many seeds are remembered: those of forty forwards with a hundred layers."""
_MAX_STEPS = 8
"""After so many steps of any optimizers a mask's backward is over, and the same seed means that a run begins anew."""
CALLS_ON_TRIAL = 100
"""After so many calls that torch has run alone, a model is taken to be too small for fast masks."""


class _Drawn(NamedTuple):
    """A fast mask, of which ``kept()`` gives the elements, or one of torch's, which has None there."""

    rate: float
    size: int
    kept: Callable[[], Tensor] | None
    step: int


class _RecentMasks:
    """The latest masks of the process's optimized models, by their seeds.

    Attributes:
        num_calls_by_torch: How many calls of such models are running, which torch runs alone.
        num_rehearsals: How many checks and measurements are running, which must not change the masks of a step.
    """

    def __init__(self) -> None:
        self._by_seed: OrderedDict[int, _Drawn] = OrderedDict()
        self._step = 0
        self._last_step_of_torchs = -math.inf
        self.num_calls_by_torch = self.num_rehearsals = 0

    def install(self, stack: ExitStack) -> None:
        stack.callback(self._by_seed.clear)
        add_step_listener(self._count_step)
        stack.callback(remove_step_listener, self._count_step)
        intercept_bernoulli(stack, self._repeat)

    def add(self, seed: int, rate: float, shape: Sequence[int], kept: Callable[[], Tensor] | None) -> None:
        self._by_seed[seed] = _Drawn(rate, math.prod(shape), kept, self._step)
        self._by_seed.move_to_end(seed)
        if len(self._by_seed) > _MAX_MASKS:
            self._by_seed.popitem(last=False)

    def is_next_torchs(self) -> bool:
        if self._step - self._last_step_of_torchs > _MAX_STEPS:  # which spares most programs a look at the state
            return False
        drawn = self._recent(seed := _next_seed())
        if drawn is None or drawn.kept is not None:
            return False
        self._by_seed[seed] = drawn._replace(step=self._step)  # this forward's backward may repeat it once more
        self._last_step_of_torchs = self._step
        return True

    def _count_step(self, *_: object) -> None:
        self._step += 1

    def _recent(self, seed: int) -> _Drawn | None:
        drawn = self._by_seed.get(seed)
        return drawn if drawn is not None and self._step - drawn.step <= _MAX_STEPS else None

    def _repeat(self, shape: torch.Size, probability: float) -> Tensor | None:
        drawn = self._recent(seed := _next_seed())
        if drawn is not None and drawn.kept is not None:
            if (probability, shape.numel()) != (1 - drawn.rate, drawn.size):
                return None
            draw_seed()  # so that the next mask is found too
            return drawn.kept().reshape(shape)
        if not self.num_rehearsals and (self.num_calls_by_torch or _is_in_direct_method()):
            self.add(seed, 1 - probability, shape, None)
            self._last_step_of_torchs = self._step
        return None


def _is_in_direct_method() -> bool:
    """Whether a method of a model runs without the call that would have been optimized."""
    if here.forward is not None or here.scope is not None or (module := directly_run_module()) is None:
        return False
    return MARK in vars(module) or scope_of(module) is not leave_alone


def _next_seed() -> int:
    return draw_seed(torch.default_generator.clone_state())


_RECENT = _RecentMasks()
_PATCH = Patch("repeated masks", _RECENT.install)
_patching_models: weakref.WeakSet[ModelState] = weakref.WeakSet()
_trials: weakref.WeakKeyDictionary[object, Callable[[], None]] = weakref.WeakKeyDictionary()


def has_fast_masks(forward: ForwardPass) -> bool:
    """Whether the forward's next dropout on a CPU gets a fast mask."""
    return forward.switches.fast_dropout and not _RECENT.is_next_torchs()


@contextmanager
def noting_torchs_masks(model: ModelState) -> Iterator[None]:
    """Remember the random states from which torch draws masks, in a call that an optimized forward may repeat."""
    keep_watching(model)
    _RECENT.num_calls_by_torch += 1
    try:
        yield
    finally:
        _RECENT.num_calls_by_torch -= 1


@contextmanager
def ignoring_torchs_masks() -> Iterator[None]:
    """Surround a rehearsal, after which the step begins from the same random state."""
    _RECENT.num_rehearsals += 1
    try:
        yield
    finally:
        _RECENT.num_rehearsals -= 1


def draw_mask(forward: ForwardPass, rate: float, shape: Sequence[int]) -> Mask:
    """Draw the mask for dropout on a tensor of this dense shape."""
    keep_watching(forward.model)
    mask = Mask.draw(rate)
    _RECENT.add(mask.seed, rate, shape, lambda: mask.kept(shape))
    return mask


def draw_attention_mask(forward: ForwardPass, rate: float, scores_shape: tuple[int, int, int, int]) -> Dropout:
    """Draw the mask for attention weights of the shape (samples, heads, queries, keys)."""
    keep_watching(forward.model)
    mask = Mask.draw(rate)
    dropout = Dropout(*mask)
    _RECENT.add(mask.seed, rate, scores_shape, lambda: torch.from_numpy(dropout.kept(*dropout.tags(scores_shape))))
    return dropout


def watch_on_trial(owner: object) -> Callable[[], None]:
    """Watch torch's masks until `end_trials`, since a direct method may draw one before any module is called.

    The trial also ends with its owner, or by a call of the result.
    """
    end = _trials[owner] = _PATCH.apply_during_life_of(owner)
    return end


def end_trials() -> None:
    """Watch only for the models that are large enough for fast masks, so that small ones pay nothing."""
    while _trials:
        _trials.popitem()[1]()


def keep_watching(model: ModelState) -> None:
    """Watch torch's masks for as long as a model lives."""
    if model not in _patching_models:
        _patching_models.add(model)
        _PATCH.apply_during_life_of(model)
