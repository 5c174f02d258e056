"""Lists the optimizations that suit a model in ``engine.schedule``: each is on, or has a cause and a remedy.

The list is made after a batch has run. The cause is the first of these that applies:

1. The optimization's own refusal.
2. If it was allowed, why it has declined the forward's calls, or else that it has found nothing to do.
3. Why the batch is whole, which is then also why it may have no optimization at all.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

import torch
from torch import nn

from wavelet._utils.text.warnings import OptionWarning, warn
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.engine.runner.choosing.choice import MAX_KINDS, BatchChoice
from wavelet.engine.runner.choosing.parts import (
    NOTHING_TO_DO,
    OF_SKIPPING,
    ONLY_ON_CPU,
    TOO_SMALL,
    Parts,
    option_of,
    why_idle,
)
from wavelet.engine.runner.choosing.remedies import remedy_for
from wavelet.engine.runner.context import BatchContext
from wavelet.optimizations.kernels.channels_last import MIN_CHANNELS
from wavelet.optimizations.kernels.registry import KERNELS
from wavelet.optimizations.ledger import CHUNKS, DROPOUT, TOKENS
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import NOT_FASTER
from wavelet.waves.schedules import Optimization, Schedule

_CONVOLUTIONS = nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
_PASSING = Code.TOO_LITTLE_TO_SKIP, Code.NOT_AUDITED, Code.LOSS_CHANGED, Code.LAZY_PARAMETERS
"""Causes that may be gone by the next batch, and so give no warning about an option that the user asked for."""

_NO_WIDE_LAYERS = Refusal(Code.NOT_FASTER, f"the model has fewer than two Conv2d layers with {MIN_CHANNELS} channels")
_UNSUITABLE = Refusal(Code.NOT_FASTER, "the model has no layer that it would speed up on this processor")
_NO_TOKENS = Refusal(Code.NOT_FASTER, "the batch has no tokens or padded features")
_SHARDED_IN_BUDGET = Refusal(Code.NOT_FASTER, "under FSDP with a budget, only a batch that skips tokens can have it")
_UNDER_DDP = Refusal(Code.NOT_FASTER, "DistributedDataParallel takes all microbatches through one backward")
_FORCED = Refusal(Code.COUPLES_SAMPLES, "microbatches were asked for against the gradient check")
_UNTRIMMED = Refusal(Code.NOT_WANTED, "the options leave it off")
_WHOLE = Refusal(Code.NOT_FASTER, "the batch is not split")
_NO_PADDING = Refusal(Code.TOO_LITTLE_TO_SKIP, "the batch has no padding")
_ONE_WAVE = Refusal(Code.NOT_WANTED, "there is only one wave or one thread")
_ONE_STREAM = Refusal(Code.SLOWER_ON_GPU, "a GPU runs the microbatches of a batch on one stream")


def described(feature: Feature, refusal: Refusal | None) -> Optimization:
    """Return the entry of a feature, which is on unless it has a refusal."""
    name = "skipping" if feature is TOKENS else feature.value
    if refusal is None:
        return Optimization(name, is_on=True)
    return Optimization(name, False, refusal.text, remedy_for(refusal.of(feature)))


def _entry(feature: Feature, refusals: Mapping[Feature, Refusal | None]) -> Optimization:
    """Like `described`, but if channels-last is off, name that option for the fast convolutions, which need it."""
    entry, layout = described(feature, refusals[feature]), refusals.get(Feature.CHANNELS_LAST)
    if feature is Feature.FAST_CONVOLUTIONS and not entry.is_on and layout and layout.code is Code.NOT_WANTED:
        return entry._replace(cause="the options leave channels-last off", remedy="Pass channels_last=True.")
    return entry


class Listing:
    """Adds the list of optimizations to a runner's schedules.

    Args:
        first: The listing of another replica, whose warnings this listing does not repeat.
    """

    def __init__(self, parts: Parts, waves: int, first: Listing | None = None) -> None:
        self._parts = parts
        self._waves = waves
        self._unwarned: set[str] = set(parts.tuning.asked) if first is None else first._unwarned
        self._shortcut_schedules: dict[tuple[str, int], Schedule] = {}  # by the reason and the number of threads

    def complete(self, schedule: Schedule, choice: BatchChoice, context: BatchContext, retry: Retry) -> Schedule:
        """Return a batch's schedule with its optimizations. Warn once of each requested option that has no effect.

        ``choice`` describes the attempt that has counted, and ``retry`` holds what the earlier attempts have given up.
        """
        key = schedule.reason, torch.get_num_threads()
        if choice.is_shortcut and key in self._shortcut_schedules:
            return self._shortcut_schedules[key]
        refusals = self._refusals(schedule, choice, context, retry)
        schedule = replace(schedule, optimizations=tuple(_entry(feature, refusals) for feature in refusals))
        if not choice.features and len(self._shortcut_schedules) < MAX_KINDS:  # the next batches may take a shortcut
            self._shortcut_schedules[key] = replace(schedule, audit=None)
        if self._unwarned:
            self._warn_of_asked(refusals)
        return schedule

    def _refusals(
        self, schedule: Schedule, choice: BatchChoice, context: BatchContext, retry: Retry
    ) -> dict[Feature, Refusal | None]:
        """Map each optimization that is listed to the reason why it was off, or to None."""
        of_fast_path = dict(self._fast_path_refusals(schedule, choice, context, retry))
        return dict(self._around_forward(schedule, choice, context, retry)) | of_fast_path

    def _around_forward(
        self, schedule: Schedule, choice: BatchChoice, context: BatchContext, retry: Retry
    ) -> Iterator[tuple[Feature, Refusal | None]]:
        split = choice.split
        is_split = schedule.microbatches > 1
        yield Feature.SPLIT, None if is_split else split.refusal or NOT_FASTER
        if context.model.has_tokens or split.is_trimmed:
            is_trimmed = split.is_trimmed or schedule.kept < 1
            yield Feature.TRIM, None if is_trimmed else self._against_trimming(choice, retry)
        yield Feature.SECOND_WAVE, None if schedule.waves > 1 else self._against_second_wave(choice, context)

    def _against_trimming(self, choice: BatchChoice, retry: Retry) -> Refusal:
        verdict = choice.split.verdict
        if not self._parts.tuning.trim:
            return _UNTRIMMED
        if verdict is None:
            return _FORCED if choice.split.is_forced else _WHOLE
        return retry.refusals.get(Feature.TRIM) or verdict.evidence.untrimmed or _NO_PADDING

    def _against_second_wave(self, choice: BatchChoice, context: BatchContext) -> Refusal:
        if not self._parts.is_cpu:
            return _ONE_STREAM
        if context.model.wrappers:
            return _UNDER_DDP
        if self._waves == 1 or torch.get_num_threads() == 1:
            return _ONE_WAVE
        if choice.split.is_forced:
            return _FORCED
        earlier_obstacle = None if choice.verdict is None else choice.verdict.obstacle
        return choice.refusals.get(Feature.SECOND_WAVE) or earlier_obstacle or _WHOLE

    def _fast_path_refusals(
        self, schedule: Schedule, choice: BatchChoice, context: BatchContext, retry: Retry
    ) -> Iterator[tuple[Feature, Refusal | None]]:
        used = {*map(Feature, schedule.rewritten), *([TOKENS] if choice.skips else [])}
        allowed = set(choice.parts())
        declined = {} if choice.ledger is None else choice.ledger.declined
        suitable: Mapping[Feature, Refusal | None] = {**dict.fromkeys(allowed), **choice.refusals}
        if DROPOUT not in suitable:  # the batch could have no fast path, so no part has been asked
            suitable = {**self._parts.refusals(has_16_bits=context.model.has_16_bit_weights), **suitable}
        has_tokens = context.model.has_tokens or choice.skips or choice.split.is_trimmed

        def cause(part: Feature) -> Refusal | None:
            if part in used:
                return None
            if refusal := suitable.get(part) or retry.refusals.get(part):
                return refusal
            if part in allowed:
                if not self._parts.is_cpu and part not in OF_SKIPPING:
                    return ONLY_ON_CPU
                return declined.get(part) or Refusal(Code.TOO_LITTLE_TO_SKIP, why_idle(part))
            if context.model.is_sharded and choice.room is not None:
                return _SHARDED_IN_BUDGET
            whole = choice.split.refusal or _FORCED
            return TOO_SMALL if whole.code is Code.TOO_SMALL else whole

        for part in (*OF_SKIPPING, DROPOUT):
            suits = has_tokens if part is not DROPOUT else has_tokens or bool(context.model.tree.of_kind(nn.Dropout))
            if part in used or (suits and part in suitable and (part is TOKENS or part in NOTHING_TO_DO)):
                yield part, cause(part)
        for kernel in KERNELS:
            if kernel.feature in suitable:
                yield kernel.feature, cause(kernel.feature)
            elif kernel.changes_layout and context.model.tree.of_kind(_CONVOLUTIONS):
                yield kernel.feature, _NO_WIDE_LAYERS

    def _warn_of_asked(self, refusals: dict[Feature, Refusal | None]) -> None:
        for option in sorted(self._unwarned):
            switched = [(part, refusal) for part, refusal in refusals.items() if option_of(part) == option]
            if any(refusal is None or refusal.code in _PASSING for _, refusal in switched):
                continue
            unlisted = _NO_TOKENS if option in map(option_of, (TOKENS, CHUNKS)) else _UNSUITABLE
            part, refusal = switched[-1] if switched else (Feature.SPLIT, unlisted)
            entry = _entry(part, {**refusals, part: refusal})
            self._unwarned.remove(option)
            warn(f"{option}=True has no effect, because {entry.cause}. {entry.remedy}".rstrip(), OptionWarning)
