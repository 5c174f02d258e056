"""The dataclasses that hold an engine's validated options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from wavelet.engine.common.tool import Tool, Words, tool_of
from wavelet.engine.common.validation import check_switch
from wavelet.exchange import Choice
from wavelet.exchange.choice import check_whole
from wavelet.tape.switches import Switches
from wavelet.waves.update_rules import UpdateSettings

if TYPE_CHECKING:
    from wavelet.budget.request import Request

LossFunction = Callable[[nn.Module, Any], "Tensor | Mapping[str, Any]"]


@dataclass(frozen=True)
class Tuning:
    """How batches are split and computed; see `wavelet.Wavelet`.

    Args:
        microbatches: The number that the user has asked for, ``"auto"``, or None to split only if a budget needs it.
        switches: The options with which models are optimized, or None if torch runs them alone.
    """

    microbatches: int | Literal["auto"] | None
    trim: bool
    fused: bool
    all_threads: bool
    split: Callable[[Any], Any] | None
    switches: Switches | None

    @property
    def asks_for_microbatches(self) -> bool:
        """Whether the user has asked for microbatches, with ``"auto"`` or with a number above 1."""
        return self.microbatches not in (None, 1)

    @property
    def forces_microbatches(self) -> bool:
        """Whether batches are split even where that does not pay."""
        return self.microbatches not in (None, "auto", 1)

    @classmethod
    def of(cls, options: Mapping[str, Any], *, wants_fast_path: bool = False) -> Tuning:
        """Validate these arguments of `wavelet.Wavelet`, and fill in the defaults of those that are missing.

        ``wants_fast_path`` turns skipping and the kernels on by default even if the options ask for the plain loop.

        Raises:
            ValueError: An argument is invalid; the message names the first.
        """
        microbatches, split = options.get("microbatches"), options.get("split")
        if microbatches not in (None, "auto"):
            check_whole("microbatches", microbatches)
        if not options.get("divide", True) and microbatches not in (None, "auto", 1):
            raise ValueError(f"divide=False keeps batches whole, but microbatches={microbatches}: leave one out.")
        if split is not None and not callable(split):
            raise ValueError(f"split is a {type(split).__name__}: it must be a function of a batch.")
        trim = _switch(options, "trim", default=True)
        is_fast = wants_fast_path or not asks_for_plain_forwards(options)
        return cls(
            microbatches=microbatches if options.get("divide", True) else 1,
            trim=trim,
            fused=_switch(options, "fused", default=options.get("waves") != 1),
            all_threads=_switch(options, "all_threads", default=True),
            split=split,
            switches=_switches(options, is_fast=is_fast, skips=trim and is_fast),
        )


def asks_for_plain_forwards(options: Mapping[str, Any]) -> bool:
    """Whether an engine's arguments ask for the plain loop's bits, unless a switch of its own says otherwise."""
    microbatches = options.get("microbatches")
    if microbatches == 1 or not options.get("divide", True):
        return True
    return options.get("waves") == 1 and microbatches is None and options.get("budget") is None


def evaluation_switches(options: Mapping[str, Any]) -> Switches | None:
    """Return the switches for evaluating beside an engine with these arguments. What they turn off stays off.

    Dropout keeps torch's masks, so that an evaluation leaves the plain loop's random state.
    """
    return Tuning.of({**options, "fast_dropout": False}).switches


def _switches(options: Mapping[str, Any], *, is_fast: bool, skips: bool) -> Switches | None:
    if (audit := options.get("audit")) is not None:
        check_whole("audit", audit)
    skips = _switch(options, "skip", default=skips)
    # Kernels round differently, so they are on by default only where the plain loop's bits are given up anyway.
    changes_bits = skips or is_fast
    channels_last = _switch(options, "channels_last", default=changes_bits or options.get("fast_convolutions") is True)
    kernels = {
        "channels_last": channels_last,
        "fast_convolutions": _switch(options, "fast_convolutions", default=channels_last),
        "fast_dropout": _switch(options, "fast_dropout", default=changes_bits),
        "fast_attention": _switch(options, "fast_attention", default=changes_bits),
        "fast_products": _switch(options, "fast_products", default=changes_bits),
    }
    chunk_loss = _switch(options, "chunk_loss", default=True)
    if not skips and not any(kernels.values()):
        return None
    # None skips on a CPU, and True on a GPU too.
    return Switches(skip=options.get("skip") if skips else False, chunk_loss=chunk_loss, audit=audit, **kernels)


def _switch(options: Mapping[str, Any], name: str, *, default: bool) -> bool:
    """Return the user's setting, or the default for None."""
    value: bool | None = options.get(name)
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
        tuning: The switches for splitting, skipping and the kernels, with their defaults filled in.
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
