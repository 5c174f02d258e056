"""The dataclasses that hold an engine's validated options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from wavelet.engine.common.tool import Tool, Words, tool_of
from wavelet.engine.common.validation import check_switch
from wavelet.engine.optimizers import UpdateSettings
from wavelet.exchange import Choice
from wavelet.exchange.choice import check_whole
from wavelet.optimizations.kernels.registry import KERNELS

if TYPE_CHECKING:
    from wavelet.waves.memory.request import Request

LossFunction = Callable[[nn.Module, Any], "Tensor | Mapping[str, Any]"]


@dataclass(frozen=True)
class Tuning:
    """How batches are split and computed; see `wavelet.Wavelet`.

    Args:
        is_explicit: Whether the user gave ``microbatches``, which then overrides a loaded state's way of splitting.
        changes_bits: Whether results may round differently from the plain loop's. This is the default of the kernels'
            switches, and the setting of the kernels that have no switch.
        asked: The names of the fast path's switches that default to None and that the user has set to True.
    """

    microbatches: int | Literal["auto"]
    trim: bool
    fused: bool
    all_threads: bool
    split: Callable[[Any], Any] | None
    is_explicit: bool
    skip: bool = False
    fast_dropout: bool = False
    chunk_loss: bool = False
    channels_last: bool = False
    fast_convolutions: bool = False
    audit: int | Literal["auto"] | None = None
    fast_attention: bool = False
    fast_products: bool = False
    changes_bits: bool = False
    asked: frozenset[str] = frozenset()

    @property
    def asks_for_microbatches(self) -> bool:
        """Whether the user has asked for microbatches, with ``"auto"`` or with a number above 1."""
        return self.is_explicit and self.microbatches != 1

    @property
    def forces_microbatches(self) -> bool:
        """Whether batches are split even where that does not pay."""
        return self.microbatches not in ("auto", 1)

    @property
    def has_fast_path(self) -> bool:
        """Whether skipping or any kernel is switched on."""
        return self.skip or self.fast_dropout or any(self.is_on(kernel.option) for kernel in KERNELS)

    def is_on(self, option: str | None) -> bool:
        """Return a switch of the fast path by its name, or for None the default that they all share."""
        return self.changes_bits if option is None else bool(getattr(self, option))

    @classmethod
    def of(
        cls,
        microbatches: Any,
        trim: Any,
        fused: Any,
        all_threads: Any,
        split: Any,
        *,
        divide: bool,
        is_plain: bool,
        bounded: bool,
        wants_fast_path: bool = False,
        skip: Any = None,
        fast_dropout: Any = None,
        chunk_loss: Any = True,
        channels_last: Any = None,
        fast_attention: Any = None,
        fast_products: Any = None,
        audit: Any = None,
        fast_convolutions: Any = None,
    ) -> Tuning:
        """Validate the user's arguments, and fill in the defaults.

        With ``is_plain``, the defaults keep results bitwise equal to the plain loop's. ``bounded`` says that there is a
        memory budget. ``wants_fast_path`` turns the fast path on by default even if batches are never split.

        The other arguments are those of `wavelet.Wavelet`, as the user gave them.

        Raises:
            ValueError: An argument is invalid; the message names the first.
        """
        if microbatches not in (None, "auto"):
            check_whole("microbatches", microbatches)
        if audit not in (None, "auto"):
            check_whole("audit", audit)
        if not divide and microbatches not in (None, "auto", 1):
            raise ValueError(f"divide=False keeps batches whole, but microbatches={microbatches}: leave one out.")

        count = number_of_microbatches(microbatches, divide=divide, is_plain=is_plain, bounded=bounded)
        is_fast = count != 1 or wants_fast_path
        switches = {
            "skip": skip,
            "fast_dropout": fast_dropout,
            "channels_last": channels_last,
            "fast_convolutions": fast_convolutions,
            "fast_attention": fast_attention,
            "fast_products": fast_products,
        }

        check_switch("trim", trim)
        fused = _switch("fused", fused, default=not is_plain)
        check_switch("all_threads", all_threads)
        skip = _switch("skip", skip, default=trim and is_fast)
        # Kernels round differently, so they are on by default only where the plain loop's bits are given up anyway.
        changes_bits = skip or is_fast
        channels_last = _switch("channels_last", channels_last, default=changes_bits or fast_convolutions is True)
        tuning = cls(
            microbatches=count,
            trim=trim,
            fused=fused,
            all_threads=all_threads,
            split=split,
            is_explicit=microbatches is not None,
            skip=skip,
            fast_dropout=_switch("fast_dropout", fast_dropout, default=changes_bits),
            chunk_loss=_switch("chunk_loss", chunk_loss, default=changes_bits),
            channels_last=channels_last,
            fast_convolutions=_switch("fast_convolutions", fast_convolutions, default=channels_last),
            audit=audit,
            fast_attention=_switch("fast_attention", fast_attention, default=changes_bits),
            fast_products=_switch("fast_products", fast_products, default=changes_bits),
            changes_bits=changes_bits,
            asked=frozenset(name for name, value in switches.items() if value is True),
        )
        if split is not None and not callable(split):
            raise ValueError(f"split is a {type(split).__name__}: it must be a function of a batch.")
        return tuning


def number_of_microbatches(
    microbatches: int | Literal["auto"] | None, *, divide: bool, is_plain: bool, bounded: bool
) -> int | Literal["auto"]:
    """Return how many microbatches an engine's arguments ask for.

    ``microbatches`` is None if the user has not given it. ``divide`` says whether batches may be split at all,
    ``is_plain`` whether the defaults must keep the plain loop's exact results, and ``bounded`` whether there is a
    memory budget.
    """
    if not divide:
        return 1
    if microbatches is not None:
        return microbatches
    return 1 if is_plain and not bounded else "auto"  # a budget may need microbatches even in one wave


def _switch(name: str, value: bool | None, *, default: bool) -> bool:
    """Return the user's setting, or the default for None."""
    if value is None:
        return default
    check_switch(name, value)
    return value


@dataclass(frozen=True)
class Options:
    """The validated arguments of an engine; see `wavelet.Wavelet`.

    Args:
        settings: The values of ``accumulate``, ``clip_grad_norm`` and ``resync``.
        memory_limit: The memory budget or plan that the user has asked for, or None.
        exchange: The description of how the ranks synchronize, such as ``AllReduce()``; None if the engine sends
            nothing itself.
        chosen: Whether Wavelet chooses the number of waves, so that the ranks must agree on it.
        tuning: The switches for splitting, skipping, the kernels and audits, with their defaults filled in.
        overlap_forward: Whether the user has asked for ``AllReduce(overlap_forward=True)``, even if in vain.
    """

    update: str
    settings: UpdateSettings
    loss: LossFunction
    autocast: torch.dtype | None
    grad_scaler: torch.amp.GradScaler | None
    after_update: Callable[[nn.Module], object] | None
    compile: bool
    streams: str
    replicate: Callable[[], nn.Module] | None
    timeout: float
    memory_limit: Request | None
    exchange: Choice | None
    chosen: bool
    tuning: Tuning
    overlap_forward: bool = False

    @property
    def tool(self) -> Tool:
        """The integration that has made the loss function, or the user's own loop."""
        return tool_of(self.loss)

    @property
    def words(self) -> Words:
        """The advice that error messages give."""
        return self.tool.words
