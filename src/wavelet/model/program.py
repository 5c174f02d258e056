"""Records which operators and modules a loss function has called, so that new code triggers an audit.

Training code changes after a warm-up, on logging steps and between phases. A forward that calls something new must not
count before it has been audited. An operator is known by its kind, its grad mode and the line that calls it, so a
branch that is taken for the first time is new even if the model has the same operators elsewhere. For example, a loss
that centers its features from step 100 on adds "mean with gradients in train.py:31".
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope

Call = tuple[str, str, str, int]
"""The name of a function of torch, its grad mode, and the file and the line that have called it."""

_WITH_THE_SHAPES = frozenset(
    {
        *("view", "view_as", "reshape", "flatten", "contiguous", "clone", "expand", "expand_as"),
        *("squeeze", "unsqueeze", "transpose", "permute", "to", "__get__"),
        *("size", "dim", "numel", "stride", "is_contiguous", "__len__", "__bool__", "__index__", "__int__"),
    }
)
"""The functions whose use depends on a batch's shape, and which compute nothing."""
_ONLY_READ = frozenset({"item", "tolist", "numpy", "cpu", "detach", "__float__", "__format__", "__repr__"})
"""The functions that only read a value. Repeating a step that begins to log its loss would log it twice."""
_IGNORED = _WITH_THE_SHAPES | _ONLY_READ
_READ_SIZES = frozenset({Tensor.__len__, Tensor.size, Tensor.numel, Tensor.shape.__get__})  # type: ignore[attr-defined]
"""In the user's own files reading a size does count. With ``if is_warm and len(scores) > 8``, such a call is all that
a microbatch shows of a branch that the whole batch would take."""
_TORCH = Path(torch.__file__).parent
_PASS_CALLS_ON = frozenset(
    str(_TORCH / name)
    for name in (
        "overrides.py",
        "_tensor.py",
        "functional.py",
        "_jit_internal.py",
        "nn/functional.py",
        "utils/_device.py",
    )
)
"""Torch's files that lie between a caller and a function mode."""
ENGINE_PACKAGES = (
    *("engine", "optimizations", "safety", "waves", "tape"),
    *("batch", "model", "decisions", "devices", "_utils"),
)
"""The packages whose code runs inside a forward on Wavelet's behalf, so that its frames are not the user's."""
_OWN_FOLDERS = tuple(str(Path(__file__).parents[1] / name) for name in ENGINE_PACKAGES)
_LIBRARY_FOLDERS = str(_TORCH.parent), str(Path(__file__).parents[1])


class NewProgram(Refused):
    """A forward has called something that no audit has seen. The batch must be audited, and then repeated."""


def passes_calls_on(frame: FrameType) -> bool:
    """Whether a frame is torch's own, and calls a function mode on behalf of another."""
    return frame.f_code.co_filename in _PASS_CALLS_ON


def describe_call(function: Any, frame: FrameType | None) -> Call | None:
    """Describe a call, given the frame that has called a function mode with it; None if it does not count."""
    name = getattr(function, "__name__", "an operator")
    reads_size = function in _READ_SIZES
    if name in _IGNORED and not reads_size:
        return None
    while frame is not None and passes_calls_on(frame):
        frame = frame.f_back
    if frame is None or (reads_size and frame.f_code.co_filename.startswith(_LIBRARY_FOLDERS)):
        return None
    if torch.is_grad_enabled():
        mode = "with gradients"
    else:
        mode = "in inference mode" if torch.is_inference_mode_enabled() else "under no_grad"
    return name, mode, frame.f_code.co_filename, frame.f_lineno


def calling_line() -> str:
    """Name the line of the forward that has called the running function mode."""
    frame = sys._getframe(1)
    while frame.f_back is not None and (passes_calls_on(frame) or frame.f_code.co_filename.startswith(_OWN_FOLDERS)):
        frame = frame.f_back
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


class Program:
    """All that the forwards of one kind of batch are known to call.

    Attributes:
        names: A description of each known call and module.
        has_grown: Whether any name was added since `note_audited`.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.names = set(names)
        self.has_grown = False
        self._calls: set[Call | None] = {None}  # the calls that are named already, as are the modules below
        self._module_ids: set[int] = set()

    def knows(self, call: Call) -> bool:
        """Whether a call is already known. Wavelet's own calls always count as known."""
        _, _, file, _ = call
        return call in self._calls or file.startswith(_OWN_FOLDERS) or _name_of_call(call) in self.names

    def add(
        self, calls: set[Call | None], modules: dict[int, nn.Module], paths: dict[int, str], more: set[str]
    ) -> Refusal | None:
        """Add what a forward has called. If anything is new, return why the batch needs an audit.

        Args:
            calls: The forward's calls of torch's functions, from `describe_call`.
            modules: The modules that the forward has called, by id.
            paths: The name of each of the model's own modules, by id.
            more: Descriptions of anything else that an audit must have seen, such as a write to a parameter.
        """
        names = more | {_name_of_call(call) for call in filter(None, calls - self._calls) if not self.knows(call)}
        self._calls |= calls
        if new_ids := modules.keys() - self._module_ids:
            self._module_ids |= new_ids & paths.keys()  # any other may be freed, and its id be used again
            names.update(_name_of_module(modules[key], paths.get(key)) for key in new_ids)

        new = names - self.names
        if not new:
            return None
        self.names |= new
        self.has_grown = True
        text = f"the loss has changed, and now uses {min(new)}"
        return Refusal(Code.LOSS_CHANGED, text, Feature.PLAN, Scope.THIS_BATCH)

    def note_audited(self) -> None:
        """Mark everything that is known so far as audited."""
        self.has_grown = False


def _name_of_call(call: Call) -> str:
    """Name a call without its file's folder, so that a run that resumes on another machine has the same program."""
    name, mode, file, line = call
    return f"{name} {mode} in {Path(file).name}:{line}"


def _name_of_module(module: nn.Module, path: str | None) -> str:
    """Layers and experts that differ only in their numbers count as one, since a forward may call any of them."""
    described = f"{type(module).__name__}({module.extra_repr()})"
    if path is None:
        return f"a {described} outside the model"
    return f"a {described} at " + repr(re.sub(r"\.\d+(?=\.|$)", ".*", path))
