"""The launcher's wrappers for Lightning, which under a budget replace its strategy.

Both ``lightning.pytorch`` and ``pytorch_lightning`` are wrapped. A wrapper gets the active ``patch``, which holds the
engine's options, then Lightning's original function, and then the arguments of the call.
"""

import inspect
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from wavelet.integrations.launcher.front_ends import front_end_for
from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper, warn_of_budget, with_class
from wavelet.integrations.schedule_log import ScheduleLog

_PACKAGES = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
_DEFAULT_NAMES = ("auto", "ddp")
"""The second only spells out what the first chooses for several devices."""
_OWN_STRATEGY = "_wavelet_has_own_strategy"
"""The attribute that marks a Trainer's connector if the script has passed any other strategy."""
_OTHER_PROCESSES = "ranks that Lightning forks or spawns"
_SET_WHILE_RUNNING = ("last_step", "_buffers")
"""The attributes that Wavelet's strategies add after their setup."""


def strategy_wrappers() -> Iterator[Wrapper]:
    """Yield the wrappers for the choice of a strategy, and for what fitting goes through."""
    for framework, package in _PACKAGES.items():
        yield Wrapper(f"{package}.trainer.connectors.accelerator_connector", "_AcceleratorConnector.__init__", _choose)
        yield Wrapper(f"{package}.trainer.trainer", "Trainer._run", partial(_run, framework))


def _choose(_: FrameworkPatch, plain: Callable[..., None], connector: Any, /, *args: Any, **kwargs: Any) -> None:
    plain(connector, *args, **kwargs)
    if kwargs.get("strategy", "auto") not in _DEFAULT_NAMES:
        setattr(connector, _OWN_STRATEGY, True)
    if _runs_in_other_processes(connector.strategy) and not _is_wavelets(connector.strategy):
        warn_of_budget(_OTHER_PROCESSES)  # `_run` is never called in this process


def _runs_in_other_processes(strategy: Any) -> bool:
    return getattr(strategy, "_start_method", "popen") != "popen"


def _is_wavelets(strategy: Any) -> bool:
    return hasattr(type(strategy), "_set_up_wavelet")


def _run(
    framework: str, patch: FrameworkPatch, plain: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    strategy = trainer.strategy
    if _is_wavelets(strategy) or trainer.state.fn != "fit":
        return plain(trainer, *args, **kwargs)
    patch.schedule_log = ScheduleLog()
    replacement = _replacement_for(trainer, framework)
    if isinstance(replacement, str):
        warn_of_budget(replacement)
        return plain(trainer, *args, **kwargs)
    with with_class(strategy, replacement, patch):
        try:
            return plain(trainer, *args, **kwargs)
        except BaseException as error:
            strategy._end(error)  # Lightning tells the strategy only when that has its own class again
            raise
        finally:
            for name in _SET_WHILE_RUNNING:
                vars(strategy).pop(name, None)
            patch.schedule_log = strategy._schedule_log


def _replacement_for(trainer: Any, framework: str) -> type | str:
    """Return Wavelet's subclass of the trainer's strategy, or else the obstacle to using one."""
    front_end, strategy = front_end_for(framework), trainer.strategy
    if isinstance(front_end, str):
        return front_end
    subclasses: dict[type, type] = {
        front_end.SingleDeviceStrategy: front_end.WaveletStrategy,
        front_end.DDPStrategy: front_end.WaveletDDPStrategy,
    }
    subclass = subclasses.get(type(strategy))
    if subclass is None or hasattr(trainer._accelerator_connector, _OWN_STRATEGY):
        return f"the script's own strategy, {type(strategy).__name__}"
    if _runs_in_other_processes(strategy):
        return _OTHER_PROCESSES
    for name in vars(strategy):  # such an attribute would hide the subclass's method
        method = getattr(subclass, name, None)
        if inspect.isfunction(method) and method is not getattr(type(strategy), name, None):
            return f"a strategy whose {name}() the script has replaced"
    return subclass
