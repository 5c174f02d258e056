"""Chooses the features of each batch: its microbatches, its fast path, any of `FEATURES`, and its waves.

The decisions come in that order, and each may run a check. None reads a clock: they follow from the model, the batch
and the number of threads. For example, MiniLM with two threads keeps a batch of shape (32, 48) whole, and skips its
padding. A batch of shape (8, 512) also gets four trimmed microbatches in tick-tock, which halve its activations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.decisions.stored import ByKind
from wavelet.devices import Cpu, Device
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choosing.choice import MAX_KINDS, BatchChoice, Shortcuts
from wavelet.engine.runner.choosing.fast_paths import FastChoice, FastPaths, is_lasting
from wavelet.engine.runner.choosing.precision_advice import PrecisionAdvice
from wavelet.engine.runner.choosing.scheduler import Scheduler
from wavelet.engine.runner.choosing.split_chooser import SplitChooser
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.interface import AttemptFeature, SecondWave
from wavelet.engine.runner.features.microbatches import Microbatches
from wavelet.engine.runner.features.rewritten import RewrittenOperators
from wavelet.engine.runner.model import Model
from wavelet.optimizations.microbatches.check_runs import CheckLimit
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import TOO_SMALL, Split, SplitRequest
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.optimizations.skipping.verdict import SkipVerdict
from wavelet.safety.state.loss_state import iterator_in
from wavelet.safety.state.module_changes import CALLS_DDP
from wavelet.waves import schedules
from wavelet.waves.schedules import Schedule

FEATURES: list[type[AttemptFeature]] = []
"""The extension point for further features: a class that is listed here decides in its ``choose`` whether it applies.

The list is empty, since the built-in features depend on each other, and so the `Chooser` decides on them itself.
"""
_EXPLAINED = Feature.SPLIT, Feature.TRIM, Feature.SECOND_WAVE, Feature.TOKENS
"""The features whose absence a choice's reason explains already."""

_COMPILED = Refusal(Code.COMPILED, "the model is compiled, and microbatches of new shapes would compile it again")
_TOO_MANY_KINDS = Refusal(
    Code.TOO_MANY_KINDS, f"more than {MAX_KINDS} differently structured batches have been checked"
)
_DOMINANT_SAMPLE = Refusal(Code.NOT_FASTER, "one sample has most of the work", Feature.SECOND_WAVE)


class Chooser:
    """Makes a `BatchChoice` for each batch.

    The methods take the batch as ``context``. Their ``retry`` holds the features that earlier attempts at this batch
    have given up, each with its reason, so that they are not chosen again.

    If the loss's side effects, such as printing, must happen once per batch, the loss comes with a guard. The chooser
    tells that guard which calls may be repeated, and the guard can demand the plain loop.

    Args:
        verdicts: The verdicts on splitting to start from.
        first: The chooser of another replica of the model. If given, this chooser shares all of its verdicts.
        is_bounded: Whether the choices must fit into a budget that has no room to spare.

    Attributes:
        verdicts: The verdicts on splitting, for each kind of batch.
        splits, splitter: Choose the microbatches, and run the gradient check.
        scheduler: Chooses the order of the forwards and backwards, and their waves.
        fast_paths: Runs the check for skipping, and chooses the fast path.
        passes_ddp_late: Whether forwards may bypass the DDP wrapper, so that one rank can repeat them alone. Only their
            loss then passes through DDP, just before the backward.
    """

    def __init__(
        self,
        model: Model,
        device: Device,
        options: Options,
        waves: int,
        verdicts: ByKind[Verdict] | None = None,
        *,
        first: Chooser | None = None,
        is_bounded: bool = False,
    ) -> None:
        self._model = model
        self._options = options
        self._shortcuts: Shortcuts = first._shortcuts if first else Shortcuts()
        self._has_warned_of_calls = False
        self._advice = PrecisionAdvice(model)
        self._feature_verdicts: dict[type[AttemptFeature], ByKind[Any]] = (
            first._feature_verdicts if first else {feature: ByKind(feature.verdict_type) for feature in FEATURES}
        )
        verdicts = first.verdicts if first else verdicts
        self.verdicts: ByKind[Verdict] = ByKind(Verdict) if verdicts is None else verdicts
        skip_verdicts = first.fast_paths.verdicts if first else ByKind(SkipVerdict)
        self.fast_paths: FastPaths = FastPaths(
            model, device, options, skip_verdicts, self.verdicts, is_bounded=is_bounded
        )
        self.splits = SplitChooser(model, device, options, self.verdicts, self.fast_paths)
        self.splitter = self.splits.splitter
        self.scheduler = Scheduler(model, options, waves, is_cpu=isinstance(device, Cpu), is_bounded=is_bounded)

        tuning = options.tuning
        has_only_fast_path = tuning.microbatches == 1 and tuning.has_fast_path
        self._takes_shortcuts = not tuning.forces_microbatches and options.memory_limit is None
        self.passes_ddp_late = tuning.microbatches == "auto" or has_only_fast_path

    def shortcut(self, context: BatchContext) -> BatchChoice | None:
        """Return the choice of the plain loop if the batch needs no closer look, or else None."""
        if not self._takes_shortcuts:
            return None
        refusal = TOO_SMALL if self.fast_paths.is_tiny(context) else self._plain_like_earlier(context)
        return None if refusal is None else BatchChoice.shortcut(context.batch, refusal)

    def choose(self, context: BatchContext, retry: Retry, limit: CheckLimit | None = None) -> BatchChoice:
        """Choose the next attempt at a batch, without fitting it into a memory budget.

        ``limit`` bounds the memory of the gradient check. It is given under a budget that has room to spare for the
        batch itself.
        """
        request = self.splits.request(context, limit)
        split, verdict = self.split(context, request, retry)
        split, fast = self.fast_path(context, split, verdict, retry)
        split, listed = self._listed_features(context, split, verdict, retry)

        split = split._replace(overlapped_bytes=context.overlapped_bytes)
        # After an error the batch runs in one wave, as it does without a verdict.
        schedule = self.schedule(split, verdict if retry.cause is None else None)
        refusals = dict(fast.refusals)
        if schedule.waves > 1 and (refusal := _against_second_wave(split, schedule, request, retry)):
            refusals[Feature.SECOND_WAVE] = refusal
            split = split.with_note(f"there is one wave because {refusal.text}")
            schedule = schedules.serial(len(split.microbatches), torch.get_num_threads())
        schedules.validate(schedule, microbatches=len(split.microbatches))

        features = self.in_order(split, schedule, fast.path, listed)
        is_plain = not features and not retry.refusals
        if split.refusal and is_plain and _will_stay_whole(split, verdict) and is_lasting(fast.unskipped):
            self._shortcuts.add(context, split.refusal._replace(text=split.reason))
        return BatchChoice(split, schedule, verdict, features, refusals=refusals)

    def in_order(
        self, split: Split, schedule: Schedule, fast: FastPath | None, listed: Sequence[AttemptFeature] = ()
    ) -> tuple[AttemptFeature, ...]:
        """Return the attempt's features, in the order in which failed audits give them up.

        ``listed`` are the features from `FEATURES` that apply to the batch.
        """
        features: list[AttemptFeature] = []
        if schedule.waves > 1 and not self._model.wrappers:  # DDP needs the backwards joined, whatever an audit finds
            features.append(SecondWave())
        features += listed
        if fast is not None:
            features.append(RewrittenOperators(fast))
        if not split.is_whole:
            features.append(Microbatches(split))
        return tuple(features)

    def split(self, context: BatchContext, request: SplitRequest, retry: Retry) -> tuple[Split, Verdict | None]:
        """Return the microbatches, and the verdict on this kind of batch. That is None if no check may run."""
        if self._model.calls_outside_ddp():
            return Split.whole(context.batch, CALLS_DDP), None
        return self.splits.choose(context, request, retry, self.against_checks(context))

    def fast_path(
        self, context: BatchContext, split: Split, verdict: Verdict | None, retry: Retry
    ) -> tuple[Split, FastChoice]:
        """Choose the fast path. Also return ``split``, whose reason now says why skipping is off or a kernel failed."""
        if verdict is None:
            fast = self._beside_backward_hooks(context, split, retry)
            fast = fast._replace(unskipped=retry.refusals.get(Feature.TOKENS))
        else:
            fast = self.fast_paths.choose(context, split, retry)
            has_16_bit_images = self.fast_paths.has_16_bit_images(context)
            if has_16_bit_images or self.fast_paths.has_16_bits(context):
                self._advice.give(has_16_bit_images=has_16_bit_images)
        return fast.explained_in(split), fast

    def schedule(self, split: Split, verdict: Verdict | None) -> Schedule:
        """Choose the schedule of a batch that no budget restricts."""
        return self.scheduler.schedule(split, verdict)

    def against_checks(self, context: BatchContext) -> Refusal | None:
        """Return why the batch may have no feature that needs a check, or None."""
        if refusal := self._model.needs_plain_backward(may_join=self.passes_ddp_late):
            return refusal
        if self._model.is_compiled() and self._options.tuning.microbatches == "auto":
            return _COMPILED
        if _has_too_many_kinds(context, self.verdicts):
            return _TOO_MANY_KINDS
        return self._against_repeated_calls()

    def state_dict(self) -> dict[str, Any]:
        """Return what the checks have found, which decides how later batches run."""
        return {
            "verdicts": self.verdicts.state_dict(),
            "skipping": self.fast_paths.verdicts.state_dict(),
            "shortcuts": self._shortcuts.state_dict(),
            "features": {
                feature.name.value: verdicts.state_dict() for feature, verdicts in self._feature_verdicts.items()
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned, of which earlier releases saved only a part."""
        self.verdicts.load_state_dict(state["verdicts"])
        self.fast_paths.verdicts.load_state_dict(state.get("skipping", {}))
        self._shortcuts.load_state_dict(state.get("shortcuts", {}))
        for feature, verdicts in self._feature_verdicts.items():
            verdicts.load_state_dict(state.get("features", {}).get(feature.name.value, {}))

    def decide_anew(self) -> None:
        """Forget what has paid on another processor. What the checks have found to be right or wrong still holds."""
        self._shortcuts.clear()
        for split_verdict in self.verdicts.values():
            split_verdict.decide_anew()
        for skip_verdict in self.fast_paths.verdicts.values():
            skip_verdict.decide_anew()

    def _plain_like_earlier(self, context: BatchContext) -> Refusal | None:
        """Return why an earlier batch has run plainly, if that holds for this batch too."""
        refusal = self._shortcuts.take(context)
        return None if refusal is None or self.fast_paths.may_gain_by_padding(context) else refusal

    def _beside_backward_hooks(self, context: BatchContext, split: Split, retry: Retry) -> FastChoice:
        """Choose the image kernels for a model with backward hooks, which then see what they see in the plain loop."""
        if split.refusal is None or retry.cause is not None or self._model.calls_outside_ddp():
            return FastChoice()
        if not self._model.has_only_detachable_hooks() or _has_too_many_kinds(context, self.fast_paths.verdicts):
            return FastChoice()
        fast = self.fast_paths.without_skipping(context, split, retry, split.refusal)
        has_layout = fast.path is not None and Feature.CHANNELS_LAST in fast.path.parts  # the others gain too little
        return fast if has_layout and not self._against_repeated_calls() else fast._replace(path=None)

    def _listed_features(
        self, context: BatchContext, split: Split, verdict: Verdict | None, retry: Retry
    ) -> tuple[Split, list[AttemptFeature]]:
        """Return ``split`` with the reasons against any of `FEATURES` added to its own, and those that apply."""
        may_be_audited = verdict is not None and not split.is_forced
        may_fail_alone = context.can_repeat and not (self._model.communicates or self._model.is_sharded)
        if not (context.tuning.is_on(None) and may_be_audited and may_fail_alone) or retry.cause is not None:
            return split, []
        chosen = []
        for feature_type, verdicts in self._feature_verdicts.items():
            if refusal := retry.refusals.get(feature_type.name):
                split = split.with_note(refusal.as_note())
            elif feature := feature_type.choose(context, verdicts[context.kind]):
                chosen.append(feature)
        return split, chosen

    def _against_repeated_calls(self) -> Refusal | None:
        """Return a refusal if a call of the loss cannot be undone, unless the options need several. Warn once."""
        search = self._model.last_search.search
        if name := iterator_in(search(self._options.loss, self._model.tree)):
            text = f"the loss uses the iterator {name!r}, which cannot be rewound"
            remedy = "Take its items outside the loss, and add them to the batch"
        elif self._model.need_for_one_call is not None:
            text, remedy = self._model.need_for_one_call
        else:
            return None
        needs_calls = self._options.memory_limit is not None or self._options.tuning.forces_microbatches
        if needs_calls:
            consequence = "A budget or microbatches= needs several calls for a batch, and none of them can be undone"
        else:
            consequence = "From now on, Wavelet calls the loss once for each batch"
        if not self._has_warned_of_calls:
            self._has_warned_of_calls = True
            warn(f"{text}. {consequence}. {remedy}.", ScheduleWarning)
        return None if needs_calls else Refusal(Code.CHANGES_STATE, text)


def notes_on(refusals: Sequence[Refusal]) -> list[str]:
    """Return a clause "X is off because ..." for each refusal of an audit that the `Chooser` has not reported yet."""
    names = {*_EXPLAINED, *(feature.name for feature in FEATURES)}
    # A cause that is already printed is not repeated for the kernels. The exception is a cause printed only for the
    # second wave, from which a reader would not guess that the kernels are off too.
    explained = [refusal for refusal in refusals if refusal.feature in names - {Feature.SECOND_WAVE}]
    others = (refusal for refusal in refusals if refusal.feature not in names)
    return [refusal.as_note() for refusal in others if not any(map(refusal.repeats, explained))]


def _has_too_many_kinds(context: BatchContext, verdicts: ByKind[Any]) -> bool:
    return context.kind not in verdicts and len(verdicts) >= MAX_KINDS


def _against_second_wave(split: Split, schedule: Schedule, request: SplitRequest, retry: Retry) -> Refusal | None:
    """Return why a batch must run in one wave instead of in ``schedule``, or None."""
    if refusal := retry.refusals.get(Feature.SECOND_WAVE):
        return refusal
    is_chosen_for_speed = schedule.name == "tick-tock" and request.count is None
    return _DOMINANT_SAMPLE if is_chosen_for_speed and split.has_dominant_sample() else None


def _will_stay_whole(split: Split, verdict: Verdict | None) -> bool:
    """Whether the reason against splitting depends neither on one batch's data nor on a check that will be repeated."""
    if verdict is None or not verdict.checks.has_run:
        return True
    return split.is_whole_because(Code.TOO_SMALL, Code.NOT_FASTER)
