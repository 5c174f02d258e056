"""Defines `Choice`, the base class of the engine's ``exchange`` argument, and validators for its settings."""

import dataclasses
import functools
from annotationlib import Format, get_annotations
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from wavelet.exchange.exchange import Exchange
from wavelet.exchange.groups import group_of


@dataclass(frozen=True)
class Training:
    """The training configuration that `Choice.check` validates.

    Args:
        update: The name of the update rule.
        waves: The number of waves, or ``"auto"``.
        clip_grad_norm: The maximum gradient norm, or None for no clipping.
        num_ranks: The number of ranks that train together.
        loss_scaling: Whether a GradScaler is enabled.
    """

    model: nn.Module
    optimizer: Optimizer
    update: str
    waves: int | str
    clip_grad_norm: float | None
    num_ranks: int
    loss_scaling: bool = False

    def check_plain_sgd(self, why: str) -> None:
        """Check that the optimizer is SGD without momentum, weight decay or ``maximize``.

        Raises:
            ValueError: The optimizer is not plain SGD. The message starts with ``why``.
        """
        if type(self.optimizer) is not torch.optim.SGD:
            raise ValueError(f"{why}, and the optimizer is {type(self.optimizer).__name__}: use torch.optim.SGD.")
        for group in self.optimizer.param_groups:
            for entry in ("momentum", "weight_decay", "maximize"):
                if group[entry]:
                    raise ValueError(
                        f"{why}, and the optimizer has {entry}={group[entry]}: use LocalSGD, or leave {entry} out."
                    )


@dataclass(frozen=True, eq=False, kw_only=True)
class Choice:
    """The base class of the settings that select how ranks synchronize.

    Args:
        group: The ranks, as a ProcessGroup or a one-dimensional DeviceMesh; None for all. The engine creates a separate
            process group of these ranks.
        timeout: The seconds to wait for an unresponsive rank. Keep it below the engine's ``timeout``.

    Raises:
        ValueError: An argument is invalid, or torch.distributed is not initialized.
    """

    group: Any = None
    timeout: float = 60

    def __new__(cls, *_arguments: Any, **_named: Any) -> Any:
        own = vars(cls)
        if "__dataclass_fields__" not in own and (get_annotations(cls, format=Format.FORWARDREF) or "__init__" in own):
            raise ValueError(
                f"{cls.__name__} has settings of its own: write @dataclass(frozen=True, eq=False) above the class, so "
                "that all ranks can be checked to have the same."
            )
        return super().__new__(cls)

    def __post_init__(self) -> None:
        check_number("timeout", self.timeout, "a number of seconds above 0")
        if not dist.is_available() or not dist.is_initialized():
            raise ValueError(
                f"{type(self).__name__} needs torch.distributed: call torch.distributed.init_process_group() first, in "
                "a process that torchrun has started."
            )
        group_of(self.group)

    def facts(self) -> dict[str, Any]:
        """Return the settings that must be equal on all ranks, as plain values."""
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        settings = {name: _named(value) for name, value in fields.items() if name not in ("group", "timeout")}
        return {"exchange": type(self).__name__, **settings}

    def __str__(self) -> str:
        """Return the constructor call, with only the arguments that differ from the defaults."""
        defaults = {field.name: field.default for field in dataclasses.fields(self)}
        settings = {name: value for name, value in self.facts().items() if name in defaults and value != defaults[name]}
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in settings.items())})"

    def check(self, training: Training) -> None:
        """Check that this choice supports the training configuration.

        Raises:
            ValueError: A setting of this choice conflicts with the configuration. The message names both.
        """
        return

    def make(self, channel: Any) -> Exchange:
        """Build one engine's exchange over ``channel``, which is opaque to the algorithm."""
        return implementation(self, channel)


@functools.singledispatch
def implementation(choice: Choice, channel: Any) -> Exchange:
    """Build the exchange that runs ``choice``. `wavelet.exchange.sync.implementations` registers the built-in ones."""
    raise TypeError(f"{type(choice).__name__} cannot run: derive it from Strategy, or override make().")


def check_number(name: str, value: object, allowed: str, *, most: float = float("inf")) -> None:
    """Raise a ValueError that recommends ``allowed``, unless ``value`` is a number in (0, ``most``)."""
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not 0 < value < most:  # type: ignore[operator]
        raise ValueError(f"{name}={value!r} makes no sense: use {allowed}.")


def check_momentum(name: str, value: object) -> None:
    """Raise a ValueError unless ``value`` is a number in [0, 1)."""
    if value != 0:
        check_number(name, value, "a number from 0 to below 1", most=1)


def check_whole(name: str, value: object, *, least: int = 1) -> None:
    """Raise a ValueError unless ``value`` is an integer of at least ``least``."""
    if not isinstance(value, int) or isinstance(value, bool) or value < least:
        raise ValueError(f"{name}={value!r} makes no sense: use a whole number of at least {least}.")


def check_each(name: str, values: object, check: Callable[[str, object], None]) -> None:
    """Check that ``values`` is a sequence, and apply ``check`` to each rank's entry.

    Raises:
        ValueError: ``values`` is not a sequence, or an entry is invalid.
    """
    if not isinstance(values, Sequence) or isinstance(values, str):
        raise ValueError(f"{name}={values!r} makes no sense: use one number per rank.")
    for rank, value in enumerate(values):
        check(f"{name}[{rank}]", value)


def _named(value: Any) -> Any:
    """Replace a callable by its name, which unlike the object can be compared across ranks."""
    return getattr(value, "__qualname__", type(value).__qualname__) if callable(value) else value
