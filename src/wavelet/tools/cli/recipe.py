"""The options of `wavelet train` that change how any job trains: its learning rate, precision and validation."""

from __future__ import annotations

import enum
import math
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from wavelet.tools.cli.options import CommandError, RuleOption
from wavelet.tools.report.progress import tell

if TYPE_CHECKING:
    from torch.amp import GradScaler

    from wavelet.jobs import FineTuning, Job
    from wavelet.tools.cli.saving import SavedRun


class ScheduleOption(enum.StrEnum):
    """What the learning rate does after the warm-up."""

    constant = "constant"
    linear = "linear"
    cosine = "cosine"


class ValidateOption(enum.StrEnum):
    """When the model is validated."""

    epochs = "epochs"
    end = "end"


LrSchedule = Annotated[ScheduleOption, typer.Option(help="Keep the learning rate, or let it fall to 0 by the end.")]
LrWarmup = Annotated[str, typer.Option(help="Updates in which the learning rate rises from 0: a number, or as 5%.")]
Bf16 = Annotated[bool, typer.Option("--bf16", help="Compute in bfloat16 under autocast. The weights stay as they are.")]
Fp16 = Annotated[bool, typer.Option("--fp16", help="Compute in float16 with loss scaling, for a T4 or V100.")]
Validate = Annotated[
    ValidateOption | None,
    typer.Option(
        help="Validate before training and after all epochs, or only at the end.",
        show_default="epochs for a Hugging Face model",
    ),
]


class Recipe:
    """The learning-rate schedule and the precision that were asked for.

    Args:
        shape: The learning rate's curve after the warm-up.
        warmup: The length of the warm-up, as a number of updates or as a percentage of the run, such as ``"5%"``.
        update: The update rule, or None for the default. A schedule needs the synchronous rule.

    Raises:
        CommandError: The options are malformed or conflict.
    """

    def __init__(
        self, shape: ScheduleOption, warmup: str, *, bf16: bool, fp16: bool, update: RuleOption | None
    ) -> None:
        parsed = re.fullmatch(r"(\d{1,9})|(\d\d?(?:\.\d+)?) ?%", warmup.strip())
        if parsed is None:
            raise CommandError(f"--lr-warmup {warmup} makes no sense: give a number of updates, or a share such as 5%")
        if bf16 and fp16:
            raise CommandError("--bf16 and --fp16 are two precisions: give one of them")
        self._shape, self._bf16, self._fp16 = shape, bf16, fp16
        self._num_warmup, self._percent_warmup = int(parsed[1] or 0), float(parsed[2] or 0)
        self._needs_length = shape is not ScheduleOption.constant or self._percent_warmup > 0
        self._has_schedule = self._needs_length or self._num_warmup > 0
        if self._has_schedule and update not in (None, RuleOption.synchronous):
            raise CommandError(
                "--lr-schedule and --lr-warmup count the updates of the default rule: leave out --update and --resync, "
                "or give the job a scheduler in a job file"
            )

    def applied_to(self, job: Job, num_steps: int | None, accumulate: int) -> tuple[Job, str | None]:
        """Return the job for a run of `num_steps` batches, and its new schedule in words.

        ``accumulate`` is the number of batches per update.

        Raises:
            CommandError: The schedule does not suit this job or this run.
        """
        import torch

        from wavelet.jobs.learning_rate import RateSchedule

        if self._bf16:
            job = replace(job, autocast=torch.bfloat16)
        if self._fp16:
            job = replace(job, autocast=torch.float16)
        if not self._has_schedule:
            return job, None
        if job.scheduler is not None:
            raise CommandError(f"the job {job.name} has its own scheduler: leave out --lr-schedule and --lr-warmup")
        if num_steps is None and self._needs_length:
            raise CommandError("the schedule needs the run's length, and the job's loader has none: give --steps")
        num_updates = None if num_steps is None else math.ceil(num_steps / accumulate)
        num_warmup = self._num_warmup or math.ceil((num_updates or 0) * self._percent_warmup / 100)
        if num_updates is not None and num_warmup >= num_updates and self._needs_length:
            raise CommandError(f"the warm-up would take all {num_updates} updates of the run: give less to --lr-warmup")
        schedule = RateSchedule(self._shape.value, num_warmup, num_updates)
        return replace(job, scheduler=schedule.scheduler(job.optimizer)), str(schedule)

    def grad_scaler(self, job: Job) -> GradScaler | None:
        """Return a gradient scaler under ``--fp16``, and otherwise None."""
        import torch

        return torch.amp.GradScaler(next(job.model.parameters()).device.type) if self._fp16 else None


def choose_learning_rates(job: Job, settings: FineTuning | None, saved: SavedRun | None) -> None:
    """Apply a classifier's default rates unless ``--lr`` is given. A resumed run gets the groups of its checkpoint.

    ``settings`` holds the options for fine-tuning, and with None nothing is changed. ``saved`` describes the
    checkpoint that the run will resume, if there is one.
    """
    from wavelet.jobs.pretrained import PretrainedJob

    if settings is None or not isinstance(job, PretrainedJob) or job.default_rates is None:
        return
    needs_defaults = settings.learning_rate is None if saved is None else saved.num_groups > 1
    if needs_defaults:
        job.default_rates.apply_to(job)


def resume_learning_rate(job: Job, settings: FineTuning | None) -> None:
    """Let ``--learning-rate`` and ``--weight-decay`` override a checkpoint's values, and print the rate in use."""
    from wavelet.jobs.learning_rate import full_rates, set_full_rate

    if settings is None:
        return
    if settings.weight_decay is not None:
        for group in job.optimizer.param_groups:
            group["weight_decay"] = settings.weight_decay
    saved = full_rates(job)
    if settings.learning_rate is None or [settings.learning_rate] == saved:
        tell(f"The learning rate stays {rates_in_words(saved)}, as in the checkpoint.")
    else:
        set_full_rate(job, settings.learning_rate)
        tell(f"The learning rate changes from {rates_in_words(saved)} to {settings.learning_rate:g}.")


def rates_in_words(rates: list[float]) -> str:
    """Name the learning rate of a pretrained model's weights, and that of its new head if it has its own."""
    return f"{rates[0]:g}" if len(rates) == 1 else f"{rates[0]:g} ({rates[1]:g} for the new head)"
