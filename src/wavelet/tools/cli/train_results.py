"""Prints and writes the results of `wavelet train`.

``outcome`` is the finished run. Its ``fields`` are the results under their JSON keys, its ``spans`` are the recorded
timeline, and its ``schedule`` is the one that most batches ran.
"""

import json as json_format
import math
from typing import Any

from wavelet._utils.text.tables import Table, mebibytes, show, significant
from wavelet._utils.text.terminal import printable
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.engine import Wavelet
from wavelet.jobs import Job
from wavelet.jobs.loops import Loop, WavesLoop
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.cli.class_errors import show_class_errors
from wavelet.tools.cli.options import CommandError, about, first_batches
from wavelet.tools.cli.ranks import num_ranks
from wavelet.tools.cli.training import NUM_FINAL_LOSSES, TrainingResult, replay
from wavelet.tools.report.losses import Losses
from wavelet.tools.report.outputfile import OutputFile
from wavelet.tools.report.progress import tell

_NUM_ERRORS_SHOWN = 3
_FEW_UPDATES = 50
"""A rule of thumb. After this many updates on Banking77, MiniLM has less than half the accuracy of a full epoch."""
_HIGH_ACCURACY = 0.95  # which leaves more epochs little to gain
_TOO_SHORT = "the run recorded too little for a report or a trace: give more --steps, such as 10 for each --accumulate"
_HOW_TO_LEARN_MORE = (
    "If its training loss was still falling, train it for more --epochs. Otherwise train it with a lower --lr."
)
_ANOTHER_MODEL = "Train a model whose tokenizer can read the texts."
_BRIEFLY = "--brief-report leaves that out."
_STEPS_OF_A_REPORT = (100, 400)
"""The range of a report's cost on MiniLM, in steady training steps.

Copies of the weights train about 60 batches, and a plan with a budget is measured first.
"""


def document(job: Job, seed: int, loop: Loop, settings: dict[str, Any], outcome: TrainingResult) -> dict[str, Any]:
    """Return what ``--json`` writes."""
    plan = loop.engine.plan if isinstance(loop, WavesLoop) else None
    results = {**outcome.fields, "plan": plan.to_json() if plan else None}
    return {"command": "train", **about(job, seed), **settings, **results}


def decided(loop: Loop, outcome: TrainingResult) -> dict[str, Any]:
    """Return the settings that the engine, its plan or a checkpoint decided."""
    if not isinstance(loop, WavesLoop):
        return {"schedule": None}
    engine = loop.engine
    schedule = str(outcome.schedule) if outcome.schedule else None
    return {"waves": (engine.plan or engine).waves, "update": engine.update, "schedule": schedule}


def draw(
    job: Job,
    engine: Wavelet,
    outcome: TrainingResult,
    page: OutputFile | None,
    traced: OutputFile | None,
    *,
    compares: bool,
) -> None:
    """Write the HTML report to ``page`` and the Perfetto trace to ``traced``, each unless it is None.

    With ``compares``, the report also measures other ways to train the job.
    """
    from wavelet.tools.cli.reports import page_of_run
    from wavelet.tools.report.page import RunSummary
    from wavelet.tools.report.trace import trace_events

    plan, spans, fields, schedule = engine.plan, outcome.spans, outcome.fields, outcome.schedule
    (batch,) = first_batches(job, 1)
    if plan is not None and not spans:
        raise CommandError(_TOO_SHORT)
    if page and compares and fields["steps"]:
        seconds_per_batch = job.samples_per_batch * num_ranks() / fields["steady_samples_per_second"]
        least, most = (math.ceil(steps * seconds_per_batch) for steps in _STEPS_OF_A_REPORT)
        duration = f"roughly {least:,} to {most:,} s" if least > 1 else "some seconds"
        tell(f"For the report, other plans are measured now, which takes {duration}. {_BRIEFLY}")
    if plan is None and schedule:
        try:
            plan, spans = replay(job, batch, schedule, engine.update, engine.accumulate)
        except ValueError as error:
            raise CommandError(f"no timeline could be recorded after the run ({error}): give --budget 2x") from error
        tell("The timeline shows a copy that repeated one batch after the run; with --budget it shows the run itself.")
        if schedule.overlap == "exchange":
            tell("Unlike the run, that copy had staggered waves, and no fast path.")
    if plan is None or schedule is None or not spans:
        raise CommandError(_TOO_SHORT)
    if traced:
        traced.write_text(json_format.dumps(trace_events(spans, plan.profile, plan.waves)) + "\n")
    if page:
        ran = RunSummary(
            fields["steady_samples_per_second"],
            fields["training_loss"],
            fields["validation_loss"],
            schedule,
            is_replayed=engine.plan is None,
            losses=_losses(fields),
            accuracy=fields["validation_accuracy"],
            macro_f1=fields["validation_macro_f1"],
            classes=job.classes if isinstance(job, PretrainedJob) else (),
        )
        page.write_text(page_of_run(job, job.seed, plan, spans, batch, ran, compares=compares))
        tell(f"The report is written to {page.path}.")


def _losses(fields: dict[str, Any]) -> Losses:
    num_before = fields["resumed_from"] or 0
    validation = {result["step"]: result["loss"] for result in fields["validations"]}
    if fields["validation_loss"] is not None:
        validation[fields.get("best_step", num_before + fields["steps"])] = fields["validation_loss"]
    return Losses(dict(enumerate(fields["losses"], num_before + 1)), validation)


def show_result(job: Job, loop: Loop, options: dict[str, Any], outcome: TrainingResult, agreement: str | None) -> None:
    """Print the final table.

    Args:
        options: The engine's arguments, updated with the result of `decided`.
        agreement: The exchange as text, such as ``AllReduce()``, or None on one rank.
    """
    engine = loop.engine if isinstance(loop, WavesLoop) else None
    plan, fields = engine.plan if engine else None, outcome.fields
    num_waves = outcome.schedule.waves if outcome.schedule else options["waves"]
    ranks = f" on {num_ranks()} ranks, {agreement}" if agreement else ""
    how = "plain loop" if options["update"] == "plain" else f"{num_waves} waves, {options['update']}"
    table = Table(f"{job.name}: {how.replace('1 waves', '1 wave')}{ranks}", ("", "value"), numbers=("value",))
    table.row("samples/s, steady", significant(fields["steady_samples_per_second"]))
    if plan is not None and plan.samples_per_second:
        table.row("samples/s, predicted", significant(plan.samples_per_second))
    if plan is not None:
        table.row("step memory bound, MiB", mebibytes(plan.peak_step_bytes))
        table.row("step memory of one wave, MiB", mebibytes(plan.one_wave_step_bytes))
    if fields["resumed_from"]:
        table.row("resumed from step", str(fields["resumed_from"]))
    complete = fields["resumed_from"] and not fields["steps"]
    table.row("steps", "0, since the run was complete" if complete else str(fields["steps"]))
    table.row(f"training loss, last {min(NUM_FINAL_LOSSES, fields['steps'])}", significant(fields["training_loss"]))
    _add_validation(table, fields)
    table.row("peak resident MiB", mebibytes(fields["peak_resident_bytes"]))
    table.section()
    table.row("seconds of start-up, before step 1", significant(fields["startup_seconds"], 3))
    for phase, seconds in fields["phase_seconds"].items():
        table.row(f"seconds {phase}, during the steps", significant(seconds, 3))
    table.row("seconds training", significant(fields["training_seconds"], 3))
    show(table)
    if options["schedule"]:
        print(f"Schedule: {options['schedule']}")
    if engine:
        _show_sending(engine)
    if outcome.metrics and outcome.metrics.matrix:
        show_class_errors(outcome.metrics.matrix, _NUM_ERRORS_SHOWN)
    if outcome.metrics and (shortfall := outcome.metrics.shortfall()):
        advice = _ANOTHER_MODEL if has_unreadable_texts(job) else _HOW_TO_LEARN_MORE
        warn(printable(f"{shortfall}. {advice}"), TrainingWarning)


def has_unreadable_texts(job: Job) -> bool:
    """Whether the job's tokenizer cannot read its texts, so that more training would not help."""
    return isinstance(job, PretrainedJob) and job.has_unreadable_texts


def _add_validation(table: Table, fields: dict[str, Any]) -> None:
    for validation in fields["validations"][:1]:
        if validation["step"] == 0:
            table.row("validation loss before training", significant(validation["loss"]))
    constant = fields["validation_constant_guess"]
    for key, name in {"loss": "loss", "accuracy": "accuracy", "macro_f1": "macro F1"}.items():
        if key == "loss" or fields[f"validation_{key}"] is not None:
            table.row(f"validation {name}", significant(fields[f"validation_{key}"]))
            if constant:
                table.row(f"{name} of a constant guess", significant(constant[key]))


def advise_more_epochs(num_steps: int | None, accumulate: int, accuracy: float | None, *, needs_force: bool) -> None:
    """Suggest more epochs if the default single epoch of ``num_steps`` batches was short and left room to learn.

    ``accumulate`` is the number of batches per update, and ``accuracy`` is the validation accuracy, or None if there is
    none. ``needs_force`` says that another run would overwrite this run's files, and so needs ``--force``.
    """
    num_updates = math.ceil((num_steps or 0) / accumulate)
    if 0 < num_updates < _FEW_UPDATES and (accuracy is None or accuracy < _HIGH_ACCURACY):
        options = f"--epochs {math.ceil(_FEW_UPDATES / num_updates)}{' --force' if needs_force else ''}"
        tell(
            f"One epoch of this data has only {num_updates} update{'s' * (num_updates > 1)}, so the model may have "
            f"more to learn. Train it again with `{options}`, or with more epochs."
        )


def _show_sending(engine: Wavelet) -> None:
    """Print when each layer is synchronized, if the strategy sends layers at different steps."""
    from wavelet.exchange.sync.streaming import Streaming

    exchange = engine.runtime.exchange
    if isinstance(exchange, Streaming) and exchange.plan is not None:
        print(exchange.plan)
