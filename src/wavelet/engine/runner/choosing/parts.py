"""Decides which parts of the fast path suit a model, and which the options, the device or FSDP2 rule out.

Each part decides for itself. For example, under FSDP2 the shared prefixes are refused, since they may fail on one rank
alone. That says nothing against the fast attention beside them.
"""

from __future__ import annotations

from dataclasses import dataclass

from wavelet._utils._torch import self_tests
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.engine.common.options import Tuning
from wavelet.engine.runner.model import Model
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.kernels.registry import KERNELS
from wavelet.optimizations.ledger import (
    CHUNKS,
    DROPOUT,
    FUSED_HEADS,
    PACKED_ATTENTION,
    PREFIXES,
    QUANTIZED,
    SELECTION,
    TOKENS,
)

OF_SKIPPING = TOKENS, SELECTION, CHUNKS, PREFIXES, FUSED_HEADS, QUANTIZED, PACKED_ATTENTION
"""The parts that run only in a batch that skips."""

ONLY_ON_CPU = Refusal(Code.SLOWER_ON_GPU, "it runs only on a CPU")
TOO_SMALL = Refusal(Code.TOO_SMALL, "the forward is too small to pay for its host time")
NOTHING_TO_DO = {
    PREFIXES: "the samples have too few first tokens in common",
    CHUNKS: "the loss has no cross-entropy over a large head",
    PACKED_ATTENTION: "no attention has had padded tokens in a form that it can keep packed",
    DROPOUT: "no dropout with a rate above zero has had a large input",
}
"""Why each of these parts was idle. They are listed for any model with tokens.

Kernels have such a text of their own, and the remaining parts are listed only if they run.
"""

_OPTIONS = {TOKENS: "skip", CHUNKS: "chunk_loss", DROPOUT: "fast_dropout", PACKED_ATTENTION: FastAttention.option}
_READING_VALUES = PREFIXES, FUSED_HEADS, PACKED_ATTENTION
"""These read values on the host, take memory that depends on them, and may fail on one rank alone."""

_OFF_BY_OPTIONS = Refusal(Code.NOT_WANTED, "the options leave it off")
_UNMEASURED = Refusal(Code.OVER_BUDGET, "its memory depends on the data, for which the budget has no room to spare")
_UNDER_FSDP = Refusal(Code.COMMUNICATES, "under FSDP it may fail on one rank alone")
_OF_TOKENS = Refusal(Code.NOT_FASTER, "the convolutions read padded features, which are skipped instead")


def option_of(part: Feature) -> str | None:
    """Return the engine's argument that switches a part, if it has one."""
    return next((kernel.option for kernel in KERNELS if kernel.feature is part), _OPTIONS.get(part))


def why_idle(part: Feature) -> str:
    """Say why a part that was allowed has found nothing to do."""
    return next((kernel.nothing_to_do for kernel in KERNELS if kernel.feature is part), NOTHING_TO_DO.get(part, ""))


@dataclass
class Parts:
    """What the options, the model and the device say about each part.

    Args:
        is_bounded: Whether a forward must take no more memory than a budget has measured for it.
    """

    model: Model
    tuning: Tuning
    is_cpu: bool
    is_bounded: bool

    def refusals(self, *, has_16_bits: bool, skips_floats: bool = False) -> dict[Feature, Refusal | None]:
        """Map each part that suits the model to a refusal that holds whatever a batch's values are, or to None.

        ``has_16_bits`` says that the forward computes in 16 bits, which some kernels need. ``skips_floats`` says that
        padding is skipped in input sequences of floats, which rules out the kernels that change the memory layout.
        """
        is_sharded = bool(self.model.sharded_modules())
        refusals: dict[Feature, Refusal | None] = {}
        for kernel in KERNELS:
            if (has_16_bits or not kernel.needs_16_bits) and kernel.suits(self.model.modules):
                refusal = self._by_option(kernel.option) or _by_torch(kernel.interfaces)
                if kernel.changes_layout and not self.is_cpu:
                    refusal = refusal or ONLY_ON_CPU
                if kernel.changes_layout and skips_floats:
                    refusal = refusal or _OF_TOKENS
                refusals[kernel.feature] = refusal

        for part in (DROPOUT, *OF_SKIPPING):
            option = _OPTIONS.get(part)
            refusals[part] = None if option is None else self._by_option(option)
        if FastAttention.feature in refusals:
            refusals[PACKED_ATTENTION] = refusals[FastAttention.feature]
        else:
            del refusals[PACKED_ATTENTION]
        if is_sharded:
            refusals[QUANTIZED] = _UNDER_FSDP
        for part in refusals.keys() & _READING_VALUES:
            refusals[part] = refusals[part] or self._against_reading_values(is_sharded=is_sharded)
        return refusals

    def gains_in_small_forward(self, work: float) -> set[Feature]:
        """Return the kernels that may gain in a forward which is too small for microbatches and for skipping."""
        switched_on = (kernel for kernel in KERNELS if self.tuning.is_on(kernel.option))
        gaining = (kernel for kernel in switched_on if kernel.gains_in_small_forward(work))
        return {kernel.feature for kernel in gaining if self.is_cpu and kernel.suits(self.model.modules)}

    def _by_option(self, option: str | None) -> Refusal | None:
        return None if self.tuning.is_on(option) else _OFF_BY_OPTIONS

    def _against_reading_values(self, *, is_sharded: bool) -> Refusal | None:
        if not self.is_cpu:
            return ONLY_ON_CPU
        if is_sharded:
            return _UNDER_FSDP
        return _UNMEASURED if self.is_bounded else None


def _by_torch(interfaces: tuple[self_tests.Interface, ...]) -> Refusal | None:
    reason = self_tests.obstacle(interfaces)
    return Refusal(Code.TORCH_INTERFACE, reason) if reason else None
