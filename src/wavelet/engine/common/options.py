"""The dataclasses that hold an engine's validated options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from wavelet.engine.common.tool import Tool, ToolLoss, Words
from wavelet.engine.common.validation import check_count
from wavelet.engine.optimizers import UpdateSettings
from wavelet.exchange import Choice

if TYPE_CHECKING:
    from wavelet.waves.memory.request import Request

LossFunction = Callable[[nn.Module, Any], "Tensor | Mapping[str, Any]"]


@dataclass(frozen=True)
class Tuning:
    """How batches are split and computed; see `wavelet.Wavelet`.

    Args:
        is_explicit: whether the user gave ``microbatches``, which then overrides a loaded state's way of splitting.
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

    @property
    def asks_for_microbatches(self) -> bool:
        """Whether the user has, with ``"auto"`` or with a number."""
        return self.is_explicit and self.microbatches != 1

    @property
    def forces_microbatches(self) -> bool:
        """Whether batches are split even where that does not pay."""
        return self.microbatches not in ("auto", 1)

    def is_on(self, option: str | None) -> bool:
        """Return a switch of the fast path by its name, or for None the default that they all share."""
        return self.skip or self.microbatches != 1 if option is None else bool(getattr(self, option))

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
        skip: Any = None,
        fast_dropout: Any = None,
        chunk_loss: Any = True,
        channels_last: Any = None,
        fast_attention: Any = None,
        fast_products: Any = None,
        audit: Any = None,
        fast_convolutions: Any = None,
    ) -> Tuning:
        """Check the arguments. With ``is_plain`` the defaults are those that keep the plain loop's bits.

        Raises:
            ValueError: naming the first that makes no sense.
        """
        if microbatches not in (None, "auto"):
            check_count("microbatches", microbatches)
        if audit not in (None, "auto"):
            check_count("audit", audit)
        if not divide and microbatches not in (None, "auto", 1):
            raise ValueError(f"divide=False keeps batches whole, but microbatches={microbatches}: leave one out.")

        count: int | Literal["auto"]
        if not divide:
            count = 1
        elif microbatches is not None:
            count = microbatches
        elif is_plain and not bounded:  # a budget may need microbatches even in one wave
            count = 1
        else:
            count = "auto"
        may_split = count != 1

        _check_switch("trim", trim)
        fused = _switch("fused", fused, default=not is_plain)
        _check_switch("all_threads", all_threads)
        skip = _switch("skip", skip, default=trim and may_split)
        # Kernels round differently, so they are on by default only where the plain loop's bits are given up anyway.
        changes_bits = skip or may_split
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
        )
        if split is not None and not callable(split):
            raise ValueError(f"split is a {type(split).__name__}: it must be a function of a batch.")
        return tuning


def _switch(name: str, value: bool | None, *, default: bool) -> bool:
    """Return the user's setting, or the default for None."""
    if value is None:
        return default
    _check_switch(name, value)
    return value


def _check_switch(name: str, value: object) -> None:
    if not isinstance(value, bool):
        raise ValueError(f"{name}={value!r} makes no sense: use True or False.")


@dataclass(frozen=True)
class Options:
    """The validated arguments of an engine; see `wavelet.Wavelet`.

    Args:
        chosen: whether the number of waves was left to us, so that the ranks must agree on it.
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
    request: Request | None
    exchange: Choice | None
    chosen: bool
    tuning: Tuning

    @property
    def tool(self) -> Tool:
        """The integration that has made the loss function, or the user's own loop."""
        return self.loss.tool if type(self.loss) is ToolLoss else Tool()

    @property
    def words(self) -> Words:
        """The advice that error messages give."""
        return self.tool.words
