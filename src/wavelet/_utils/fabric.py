"""Private parts of Lightning Fabric, whose modules may insist on ``fabric.backward``. Fabric is not imported."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from wavelet._utils.attributes import replaced_attributes

_PACKAGES = ("lightning.fabric.", "lightning_fabric.")
_PLAIN_BACKWARDS = ("Precision", "MixedPrecision", "FSDPPrecision")
"""The plugins whose ``backward`` is torch's own, unless they have a gradient scaler."""


def fabric_modules(model: nn.Module) -> list[nn.Module]:
    """Return the parts of a model that ``fabric.setup`` has returned."""
    return [module for module in model.modules() if _is_fabrics(type(module), "_FabricModule")]


def check_fabric(model: nn.Module, *, on_replicas: bool) -> None:
    """Refuse a model for which the engine's backward cannot stand in for ``fabric.backward``.

    Raises:
        ValueError: naming the strategy or the precision.
    """
    for module in fabric_modules(model):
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
        if on_replicas and not _has_method_of(precision, "backward", "Precision"):
            raise ValueError(
                "asynchronous rules and wavelet.profile() cannot use Fabric's mixed precision: choose "
                "precision='32-true', and pass autocast=torch.bfloat16 to Wavelet."
            )


@contextmanager
def allowing_any_backward(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Keep Fabric's modules from giving their outputs the hook that raises outside ``fabric.backward``."""
    with ExitStack() as stack:
        for module in modules:
            stack.enter_context(replaced_attributes(module, _register_backward_hook=_without_hook))
        yield


def _without_hook(output: Tensor) -> Tensor:
    return output


def _has_method_of(instance: object, method: str, *class_names: str) -> bool:
    owner = next(base for base in type(instance).__mro__ if method in vars(base))
    return _is_fabrics(owner, *class_names)


def _is_fabrics(kind: type, *class_names: str) -> bool:
    return kind.__name__ in class_names and kind.__module__.startswith(_PACKAGES)
