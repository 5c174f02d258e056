"""Gives the waves to DDP wrappers as they run their forwards, without leaving anything in their attributes."""

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch import ddp_reducer
from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.patches import Patch
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.ddp_hook import WaveHook, obstacle_in_settings
from wavelet.exact_waves.waves import ExactWaves

Selection = Callable[[DistributedDataParallel], bool]

_requests: list[weakref.ref[DdpWaves]] = []
_hooks = WeakIdKeyDictionary()  # by the wrapper


class DdpWaves:
    """A request for the waves, which holds until `close` or garbage collection. All ranks must make it.

    Args:
        selects: Gets each wrapper that begins a training forward, and returns whether the request is for that wrapper.
            The latest request that selects it counts.
    """

    def __init__(self, selects: Selection) -> None:
        self.counts = WaveCounts(obstacle="no DistributedDataParallel module has exchanged a gradient")
        self.selects = selects
        self._waves = WeakIdKeyDictionary()  # each wrapper's waves, or its lasting obstacle
        reference, stack = weakref.ref(self), ExitStack()
        _requests.append(reference)
        stack.callback(_requests.remove, reference)
        stack.enter_context(_PATCH.applied())
        self._end = weakref.finalize(self, stack.close)

    def begin_forward(self, wrapper: DistributedDataParallel) -> ExactWaves | None:
        """Count the wrapper's last step, and return the waves for its next backward, or None for plain DDP."""
        if wrapper not in self._waves:
            self._waves[wrapper] = obstacle_to_waves(wrapper) or _hook_of(wrapper).new_waves(self.counts)
        waves: ExactWaves | str = self._waves[wrapper]
        if isinstance(waves, ExactWaves):
            waves.begin_forward()
        obstacle = waves if isinstance(waves, str) else _late_obstacle(wrapper)
        if not obstacle:
            assert isinstance(waves, ExactWaves)
            return waves
        if wrapper.process_group.size() == 1:
            self.counts.obstacle = obstacle
        else:
            self.counts.warn_of(obstacle)
        return None

    def finish(self, cause: str = "") -> None:
        """Finish the updates of all its wrappers."""
        for waves in self._running():
            waves.finish(cause)

    def close(self) -> None:
        """Finish the updates, and give the wrappers the plain all-reduce from their next forward on."""
        for waves in self._running():
            waves.close()
        for wrapper in filter(_hooks.__contains__, self._waves):
            _hooks[wrapper].stop()
        self._waves.clear()
        self._end()

    def _running(self) -> list[ExactWaves]:
        return [waves for waves in self._waves.values() if isinstance(waves, ExactWaves)]


def obstacle_to_waves(wrapper: DistributedDataParallel) -> str:
    """Return why a wrapper must stay plain DDP, or an empty string. All ranks find the same."""
    trained = [weight for weight in wrapper.module.parameters() if weight.requires_grad]
    if wrapper.process_group.size() == 1:
        return "there is no other rank"
    if not all(weight.is_cpu for weight in trained):
        return "they are implemented only for a model on the CPU"
    if not all(weight.is_floating_point() and not hasattr(weight, "device_mesh") for weight in trained):
        return "the model has complex or distributed parameters"
    return ddp_reducer.obstacle_to_hook(wrapper) or _late_obstacle(wrapper)


def _late_obstacle(wrapper: DistributedDataParallel) -> str:
    return _hooks[wrapper].obstacle() if wrapper in _hooks else obstacle_in_settings(wrapper)


def _hook_of(wrapper: DistributedDataParallel) -> WaveHook:
    if wrapper not in _hooks:
        _hooks[wrapper] = WaveHook(wrapper)
    hook: WaveHook = _hooks[wrapper]
    return hook


@never_compiled(callees_too=True)
def _before_forward(wrapper: DistributedDataParallel) -> None:
    if not torch.is_grad_enabled():  # a forward for targets or for an evaluation hides the all-gather just as well
        if wrapper in _hooks and (waves := _hooks[wrapper].waves) is not None:
            waves.begin_forward()
        return
    requests = (reference() for reference in reversed(_requests))
    request = next((request for request in requests if request is not None and request.selects(wrapper)), None)
    waves = None if request is None else request.begin_forward(wrapper)
    if wrapper in _hooks:
        _hooks[wrapper].waves = waves


@never_compiled(callees_too=True)
def _before_reduction(reducer: object) -> None:
    for wrapper, hook in list(_hooks.items()):
        if wrapper.reducer is reducer:
            hook.prepare()


def _take_later_hook(wrapper: DistributedDataParallel, state: Any, hook: ddp_reducer.CommunicationHook) -> bool:
    if wrapper not in _hooks or _hooks[wrapper].scripts_hook:
        return False
    _hooks[wrapper].scripts_hook = partial(hook, state)
    return True


def _install(stack: ExitStack) -> None:
    if not torch.distributed.is_available():
        return
    ddp_reducer.before_forwards(stack, _before_forward)
    ddp_reducer.before_reductions(stack, _before_reduction)
    ddp_reducer.offer_later_hooks(stack, _take_later_hook)


_PATCH = Patch("ddp waves", _install)
