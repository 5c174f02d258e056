"""Private parts of Lightning Fabric, whose modules may insist on ``fabric.backward``. Fabric is not imported."""

import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.patches import Patch, wrap_attribute

_PACKAGES = ("lightning.fabric.", "lightning_fabric.")
_WRAPPERS = tuple(f"{package}wrappers" for package in _PACKAGES)
_PLAIN_BACKWARDS = ("Precision", "MixedPrecision", "FSDPPrecision")
"""The plugins whose ``backward`` is torch's own, unless they have a gradient scaler."""


def check_fabric(model: nn.Module, *, is_asynchronous: bool) -> None:
    """Refuse a model for which the engine's backward cannot stand in for ``fabric.backward``.

    ``is_asynchronous`` says that a wave's thread will run the backward, as it does for `wavelet.profile` too.

    Raises:
        ValueError: Fabric's strategy or precision is not supported.
    """
    for module in model.modules():
        if not _is_fabrics(type(module), "_FabricModule"):
            continue
        strategy: Any = module._strategy
        precision = strategy.precision
        if getattr(precision, "scaler", None) is not None:
            raise ValueError(
                "Fabric scales the loss in fabric.backward(), which Wavelet does not call: use precision='bf16-mixed', "
                "or precision='32-true' and give the engine autocast=torch.float16 and a grad_scaler."
            )
        is_plain = (
            _has_method_of(strategy, "backward", "Strategy")
            and _has_method_of(precision, "pre_backward", "Precision")
            and _has_method_of(precision, "backward", *_PLAIN_BACKWARDS)
            and _has_method_of(precision, "post_backward", "Precision")
        )
        if not is_plain:
            raise ValueError(
                f"Fabric's {type(strategy).__name__} with {type(precision).__name__} has a backward of its own, which "
                "Wavelet cannot run: choose another strategy or precision."
            )
        if is_asynchronous and not _has_method_of(precision, "backward", "Precision"):
            raise ValueError(
                "asynchronous rules and wavelet.profile() cannot use Fabric's mixed precision: choose "
                "precision='32-true', and pass autocast=torch.bfloat16 to Wavelet."
            )


def allowing_any_backward() -> AbstractContextManager[None]:
    """Keep all of Fabric's modules from giving their outputs the hook that raises outside ``fabric.backward``."""
    return _PATCH.applied() if _module_classes() else nullcontext()


def _module_classes() -> list[type]:
    """Return the class of what ``fabric.setup`` returns, under each name by which Fabric has been imported."""
    return [sys.modules[name]._FabricModule for name in _WRAPPERS if name in sys.modules]


def _install(stack: ExitStack) -> None:
    for kind in _module_classes():
        wrap_attribute(stack, kind, "_register_backward_hook", lambda _: _without_hook)


_PATCH = Patch("fabric", _install)


def _without_hook(module: nn.Module, output: Tensor) -> Tensor:
    return output


def _has_method_of(instance: object, method: str, *class_names: str) -> bool:
    owner = next(base for base in type(instance).__mro__ if method in vars(base))
    return _is_fabrics(owner, *class_names)


def _is_fabrics(kind: type, *class_names: str) -> bool:
    return kind.__name__ in class_names and kind.__module__.startswith(_PACKAGES)
