"""Finding, before a loss runs, the files, connections, loggers and accumulators that it can reach.

These effects cannot be stopped as they happen. A write to an open file runs no Python code, and a logger has changed
its own state long before it sends anything.
"""

from __future__ import annotations

import io
import signal
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from wavelet.safety.state.held import own_attributes
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.user_code import CodeNames

_TRACKERS = (
    *("aim", "clearml", "comet_ml", "dvclive", "mlflow", "neptune", "neptune_scale", "optuna", "ray", "sacred"),
    *("swanlab", "tensorboard", "tensorboardX", "torch.utils.tensorboard", "trackio", "visdom", "wandb"),
    *("accelerate.tracking", "lightning.fabric.loggers", "lightning.pytorch.loggers"),
    *("lightning_fabric.loggers", "pytorch_lightning.loggers"),
)
_CONNECTIONS = (
    *("grpc", "http.client", "httpx", "multiprocessing.connection", "multiprocessing.queues", "queue", "_queue"),
    *("requests", "socket", "sqlite3", "urllib3", "zmq"),
)
_WRITERS = ("_csv", "csv", "h5py", "loguru", "matplotlib", "rich", "tempfile", "tqdm")
_OUTLETS = tuple(f"{package}." for package in (*_TRACKERS, *_CONNECTIONS, *_WRITERS))
"""How the names of the modules begin whose functions and objects count as outlets."""
_NAMED_CALLS = frozenset(
    {("accelerator", "log"), ("accelerator", "get_tracker"), ("stdout", "buffer"), ("stderr", "buffer")}
    | {("cv2", "imwrite"), ("os", "write"), ("torch", "save")}
)
"""Outlets in libraries that do much else. Each is an attribute, with the name that stands before it."""
_NATIVE_WRITERS = frozenset({("torch.serialization", "save"), ("safetensors.torch", "save_file")})
"""Functions that open their file outside of Python, by their module and their name."""
_TIMERS = [getattr(signal, name) for name in ("alarm", "setitimer") if hasattr(signal, name)]
"""`noticing` sees them in their module, but not under a name that was imported from it."""
_LOGGER_PROPERTIES = frozenset({"logger", "loggers"})
_LOGGER_MEMBERS = frozenset(
    {"experiment", "log_audio", "log_hyperparams", "log_image", "log_metrics", "log_table", "log_text", "log_video"}
)
"""Lightning's loggers lie behind properties, so only these names show that a step uses one."""
_MEMBERS_OF_ACCUMULATORS = frozenset({"add_batch", "reset", "reset_state"})
"""These mark the classes in which a step may collect results: the metrics of Hugging Face's evaluate, and those of
most other libraries."""


def outlet_in(reach: Reach) -> str:
    """Return a phrase such as "the file 'self.log_file'" for the first outlet, or an empty string.

    An *outlet* is anything through which the loss could have an effect that cannot be undone. ``reach`` lists the
    objects that the loss's code can get at, and the names that this code uses.
    """
    for name, value in reach.values:
        if issubclass(type(value), io.IOBase):
            return f"the file {name!r}"
        if type(value) is FunctionType and (value.__module__, value.__name__) in _NATIVE_WRITERS:
            return repr(name)
        if any(value is timer for timer in _TIMERS):
            return repr(name)
        module = _module_of(value)
        if _is_outlet(module):
            return repr(name) if name == module else f"{name!r} of {module.partition('.')[0].lstrip('_')}"
    for name, value in reach.unrestored:
        if any(_MEMBERS_OF_ACCUMULATORS & vars(base).keys() for base in type(value).__mro__):
            return f"the {type(value).__name__} {name!r}"
    return _named_outlet(reach.names)


def is_outlet(value: Any) -> bool:
    """Whether a value is a file, or belongs to a library of trackers, connections or writers."""
    return issubclass(type(value), io.IOBase) or _is_outlet(_module_of(value))


def _named_outlet(names: CodeNames) -> str:
    if imported := sorted(filter(_is_outlet, names.imports)):
        return repr(imported[0])
    if calls := _NAMED_CALLS & names.pairs:
        return repr(".".join(min(calls)))
    if "partial_fit" in names.attributes.whole:  # its first call gives an estimator attributes that nothing removes
        return "'partial_fit'"
    members = _LOGGER_MEMBERS & names.attributes.whole
    if members and _LOGGER_PROPERTIES & names.attributes.whole:
        return f"'logger.{min(members)}'"
    return ""


def _is_outlet(module: str) -> bool:
    return f"{module}.".startswith(_OUTLETS)


def _module_of(value: Any) -> str:
    """Return the name of the module that defines a value, without running any code of that value."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return str(own_attributes(value).get("__name__"))
    is_definition = issubclass(kind, (type, FunctionType, BuiltinFunctionType))
    return str(value.__module__ if is_definition else kind.__module__)
