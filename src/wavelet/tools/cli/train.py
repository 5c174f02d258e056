"""`wavelet train`: trains a job in waves, or with the plain loop."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from wavelet._utils.phases import Phase, in_phase, listening
from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.tools.cli.fine_tuning import check_model, read_and_show_data
from wavelet.tools.cli.model_output import ModelOutput, check_adapter_suffices
from wavelet.tools.cli.options import (
    FINE_TUNING,
    Accumulate,
    BatchSize,
    CommandError,
    Device,
    Force,
    JobName,
    Json,
    Report,
    RuleOption,
    Seed,
    StreamsOption,
    Threads,
    choose_device,
    given,
    is_pretrained,
    json_file,
    load_job,
    output_file,
    refusing,
    set_threads,
)
from wavelet.tools.cli.ranks import is_first, num_ranks, seed_rank
from wavelet.tools.cli.recipe import (
    Bf16,
    Fp16,
    LrSchedule,
    LrWarmup,
    Recipe,
    ScheduleOption,
    Validate,
    ValidateOption,
    choose_learning_rates,
    rates_in_words,
    resume_learning_rate,
)
from wavelet.tools.cli.signals import StopSignal, Terminated
from wavelet.tools.report.outputfile import OutputFile
from wavelet.tools.report.phase_log import PhaseLog
from wavelet.tools.report.progress import tell

if TYPE_CHECKING:
    from wavelet.exchange import Choice
    from wavelet.jobs import Job
    from wavelet.jobs.loops import Loop
    from wavelet.jobs.settings import TrainingData
    from wavelet.tools.cli.saving import SavedRun, Saver

MAX_MICROBATCHES = 65_536
_ENGINE = "How the engine runs a batch"
_NOT_PLAIN = (
    *("waves", "update", "microbatches", "no_trim", "no_skip", "streams"),
    *("resync", "budget", "report", "trace", "save"),
)

Save = Annotated[Path | None, typer.Option(metavar="FOLDER", help="Save checkpoints here.")]
Every = Annotated[int | None, typer.Option(min=1, help="Batches between checkpoints.", show_default="only at the end")]
Resume = Annotated[str, typer.Option(help="Checkpoint to resume: auto (the newest, if any), never, or a step.")]
Keep = Annotated[int, typer.Option(min=1, help="Number of checkpoints to keep.")]


def train(  # noqa: PLR0912, PLR0915  # the steps of a run, in their order
    context: typer.Context,
    job: JobName,
    *,
    waves: Annotated[str, typer.Option(help="Number of waves, or auto.", rich_help_panel=_ENGINE)] = "2",
    budget: Annotated[
        str | None,
        typer.Option(
            help="Memory budget: a total (2GiB), auto, or a multiple of one wave's step memory (1.25x).",
            rich_help_panel=_ENGINE,
        ),
    ] = None,
    update: Annotated[
        RuleOption | None,
        typer.Option(help="The update rule.", show_default="synchronous, or a resumed run's", rich_help_panel=_ENGINE),
    ] = None,
    accumulate: Accumulate = 1,
    microbatches: Annotated[
        str | None,
        typer.Option(
            help="Microbatches per batch: auto, or a number.", show_default="whole batches", rich_help_panel=_ENGINE
        ),
    ] = None,
    no_trim: Annotated[
        bool, typer.Option("--no-trim", help="Neither trim nor skip the padding.", rich_help_panel=_ENGINE)
    ] = False,
    no_skip: Annotated[
        bool, typer.Option("--no-skip", help="Skip no tokens inside the model.", rich_help_panel=_ENGINE)
    ] = False,
    streams: Annotated[
        StreamsOption,
        typer.Option(
            help="On a GPU, separate gives each wave of an asynchronous --update a CUDA stream.",
            rich_help_panel=_ENGINE,
        ),
    ] = StreamsOption.auto,
    resync: Annotated[
        str,
        typer.Option(
            help="Selects --update neighbour, and averages its waves' weights after this many updates, auto or none.",
            rich_help_panel=_ENGINE,
        ),
    ] = "auto",
    steps: Annotated[int | None, typer.Option(min=1, help="Batches to train.")] = None,
    epochs: Annotated[int | None, typer.Option(min=1, help="Passes over the data.", show_default="1")] = None,
    lr_schedule: LrSchedule = ScheduleOption.constant,
    lr_warmup: LrWarmup = "0",
    bf16: Bf16 = False,
    fp16: Fp16 = False,
    validate: Validate = None,
    no_fast_evaluation: Annotated[
        bool, typer.Option("--no-fast-evaluation", help="Validate with the plain loop.", rich_help_panel=_ENGINE)
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check the data and the model, and stop.")] = False,
    batch_size: BatchSize = None,
    seed: Seed = 0,
    threads: Threads = None,
    device: Device = None,
    compile: Annotated[bool, typer.Option("--compile", help="Compile the model.", rich_help_panel=_ENGINE)] = False,
    exchange: Annotated[
        str | None, typer.Option(help='How ranks synchronize, such as "LocalSGD(period=8)".', rich_help_panel=_ENGINE)
    ] = None,
    plain: Annotated[
        bool, typer.Option("--plain", help="Use the plain PyTorch loop, for comparison.", rich_help_panel=_ENGINE)
    ] = False,
    report: Report = None,
    brief_report: Annotated[
        bool, typer.Option("--brief-report", help="Leave the comparisons, which take minutes, out of the report.")
    ] = False,
    trace: Annotated[Path | None, typer.Option(metavar="FILE", help="Also write a Perfetto trace here.")] = None,
    model: Annotated[
        Path | None,
        typer.Option(
            "--output", "--model", metavar="PATH", help="Save the result: a file, or a folder for a Hugging Face model."
        ),
    ] = None,
    adapter_only: Annotated[
        bool, typer.Option("--adapter-only", help="Save the LoRA adapters without the pretrained weights.")
    ] = False,
    keep_best: Annotated[
        bool, typer.Option("--keep-best", help="Save the epoch with the best validation, and not the last.")
    ] = False,
    save: Save = None,
    every: Every = None,
    resume: Resume = "never",
    keep: Keep = 2,
    json: Json = None,
    force: Force = False,
) -> None:
    """Fine-tune a Hugging Face model on texts or images, or train a job of your own.

    For example: `wavelet train distilbert/distilbert-base-uncased --data reviews.csv --output tuned`

    Use torchrun for several ranks.
    """
    keeps_weights = model is not None or save is not None
    if adapter_only and model is None:
        raise CommandError("--adapter-only chooses what is saved: give --output FOLDER too")
    if keep_best and (model is None or validate is ValidateOption.end):
        raise CommandError("--keep-best saves the best of the validated epochs: give --output, and no --validate end")
    if brief_report and report is None:
        raise CommandError("--brief-report shortens a report: give --report FILE too")
    if not is_first():  # rank 0 writes the files
        json = report = trace = model = None
    target = json_file(json, force)
    output = None if model is None else ModelOutput(job, model, force=force, adapter_only=adapter_only)
    page, traced = output_file(report, force), output_file(trace, force)
    _check_distinct(target, page, traced, output)
    if update is None and given(context, "resync"):
        update = RuleOption.neighbour  # the only rule that resyncs
    options: dict[str, Any] = {
        "waves": waves,
        "update": None if update is None else update.value,
        "accumulate": accumulate,
        "resync": _resync(resync),
        "microbatches": None if microbatches is None else _count("--microbatches", microbatches, MAX_MICROBATCHES),
        "trim": not no_trim,
        **({"skip": False} if no_skip else {}),
        **({} if streams is StreamsOption.auto else {"streams": streams.value}),
    }
    _check(given(context, *_NOT_PLAIN), options, plain, steps, epochs)
    resume_from = _check_saving(save, resume, given(context, "every", "resume", "keep"))
    recipe = Recipe(lr_schedule, lr_warmup, bf16=bf16, fp16=fp16, update=update)
    if not (keeps_weights or dry_run):
        tell("The trained weights will be discarded. To keep them, give --output PATH.")

    phases = PhaseLog()
    context.with_resource(listening(phases.surround))
    saved = _take_up_saved_run(save, resume_from)
    data = read_and_show_data(job)
    with in_phase(Phase.IMPORTING):  # only now, since it takes seconds
        from wavelet.budget.plan import BudgetError
        from wavelet.engine.common.validation import MAX_WAVES
        from wavelet.jobs.best_epoch import BestEpoch
        from wavelet.jobs.loops import WavesLoop
        from wavelet.jobs.metrics import Validator
        from wavelet.tools.cli import train_results, training
        from wavelet.tools.cli.saving import Saver

    options["waves"] = _count("--waves", waves, MAX_WAVES)
    options["budget"] = _budget(budget)
    choice = _exchange(exchange)
    if dry_run and data:
        choose_device(device)
        check_model(job, data)
        return
    set_threads(threads)
    if data and saved:
        data = replace(data, rules=saved.rules)
    loaded = load_job(job, seed=seed, batch_size=batch_size, device=device, data=data)
    _show_loaded(loaded, data)
    if adapter_only:
        check_adapter_suffices(loaded)
    if keep_best and loaded.validation is None:
        raise CommandError("--keep-best compares validations, and the job has no data for them: give it some")
    best = BestEpoch(loaded.model) if keep_best else None
    choose_learning_rates(loaded, FINE_TUNING.get(), saved)
    loaded, schedule = recipe.applied_to(loaded, training.num_steps(loaded, steps, epochs), accumulate)
    if dry_run:
        tell(f"The job {loaded.name} loads, with {loaded.samples_per_batch} samples per batch.")
        return

    seed_rank(seed)
    if plain:
        options |= {"waves": 1, "update": "plain", "resync": None, "trim": False}
    agreement = str(choice or "AllReduce()") if num_ranks() > 1 else None
    loop = _loop(loaded, options, compile, choice, recipe)
    stop, saver = StopSignal(), None
    if save is not None:
        assert isinstance(loop, WavesLoop)  # --plain excludes --save
        saver = Saver(
            save,
            loaded,
            loop,
            {"compile": compile, **options},
            stop=stop,
            epochs=None if steps else epochs or 1,
            every=every,
            keep=keep,
            schedule=schedule,
            data=data,
            best=best,
        )
    _begin(saver, loaded, resume_from, force=force)
    validator = Validator(loaded, None if plain or no_fast_evaluation else options)
    validates_epochs = is_pretrained(job) if validate is None else validate is ValidateOption.epochs
    with stop if keeps_weights else contextlib.nullcontext():
        with refusing(BudgetError), saver or contextlib.nullcontext():
            outcome = training.run(
                loaded,
                loop,
                2 if options["waves"] == "auto" else options["waves"],
                steps,
                epochs,
                record=bool(page or traced),
                validator=validator,
                validates_epochs=validates_epochs or keep_best,
                best=best,
                stop=stop,
                phases=phases,
                saver=saver,
            )
        if output is not None:
            _write_model(loaded, output, outcome.fields["steps"], stop)
    outcome = training.validate(loaded, validator, outcome, stop)
    if best and output and outcome.metrics and best.beats(outcome.metrics):
        best.restore()
        output.write(loaded)
        tell(f"Validation at the end: {outcome.metrics}")
        tell(f"The model was better after step {best.step}, so {output.path} now has those weights.")
        outcome = training.validate(loaded, validator, outcome.going_back_to(best.step), stop)

    options |= train_results.decided(loop, outcome)
    if target:  # before anything is printed, which can fail
        settings = {
            "compile": compile,
            **options,
            "exchange": agreement,
            "bf16": bf16,
            "fp16": fp16,
            "lr_schedule": schedule,
        }
        target.write(train_results.document(loaded, seed, loop, settings, outcome))
    try:
        train_results.show_result(loaded, loop, options, outcome, agreement)
    finally:  # the report is slow, so it comes after the result, but a closed pipe must not prevent it
        if page or traced:
            assert isinstance(loop, WavesLoop)  # --plain excludes --report and --trace
            train_results.draw(loaded, loop.engine, outcome, page, traced, compares=not brief_report)
    could_learn_more = not (outcome.has_collapsed or train_results.has_unreadable_texts(loaded))
    if is_pretrained(job) and could_learn_more and not (steps or epochs):
        needs_force = any((output, target, page, traced, save))  # another run would overwrite their files
        num_steps, accuracy = training.num_steps(loaded, steps, epochs), outcome.fields["validation_accuracy"]
        train_results.advise_more_epochs(num_steps, accumulate, accuracy, needs_force=needs_force)
    if output is not None:
        tell("\n".join(["To load the result in Python:\n", *output.loading_lines(loaded)]))
    if outcome.failure:
        raise outcome.failure


def _begin(saver: Saver | None, job: Job, resume: int | str, *, force: bool) -> None:
    from wavelet.jobs.learning_rate import full_rates

    if saver is not None and saver.begin(resume, force=force):
        tell(f"Resuming after step {saver.num_batches}.")
        resume_learning_rate(job, FINE_TUNING.get())
    elif FINE_TUNING.get() and len(rates := full_rates(job)) > 1:
        tell(f"The learning rate is {rates_in_words(rates)}.")


def _show_loaded(job: Job, shown_data: TrainingData | None) -> None:
    from wavelet.jobs.pretrained import PretrainedJob

    if isinstance(job, PretrainedJob):
        for line in job.tokenized if shown_data else (*job.summary, *job.tokenized):
            tell(line)
        if job.reading and shown_data and shown_data.validation and job.reading.overlaps(shown_data.validation):
            warn("some validation examples are in the training data too, so the scores may be too good.", DataWarning)


def _check_saving(save: Path | None, resume: str, typed: list[str]) -> int | str:
    """Validate the checkpoint options, and return what to resume from: ``auto``, ``never`` or a step.

    Args:
        typed: The options on the command line that need ``--save``.

    Raises:
        CommandError: ``--save`` is needed but missing, or ``--resume`` is invalid.
    """
    if save is None and typed:
        belong = "belongs" if len(typed) == 1 else "belong"
        raise CommandError(f"{' and '.join(typed)} {belong} to --save: give it a folder for the checkpoints")
    if resume.isdecimal():
        return int(resume)
    if resume not in ("auto", "never"):
        raise CommandError(f"--resume {resume} makes no sense: give auto, never or the step of a checkpoint")
    return resume


def _take_up_saved_run(save: Path | None, resume: int | str) -> SavedRun | None:
    """Describe the fine-tuning run that will be resumed, if any, and let its encoding stand in for ``--encoding``."""
    settings = FINE_TUNING.get()
    if settings is None or save is None or resume == "never":
        return None
    with in_phase(Phase.IMPORTING):
        from wavelet.tools.cli.saving import saved_run

    saved = saved_run(save, resume)
    if saved is not None and settings.encoding is None:
        FINE_TUNING.set(replace(settings, encoding=saved.encoding))
    return saved


def _check_distinct(*outputs: OutputFile | ModelOutput | None) -> None:
    paths = [output.path.resolve() for output in outputs if output]
    if len(set(paths)) < len(paths):
        raise CommandError("--json, --report, --trace and --output need a file each")


def _write_model(job: Job, output: ModelOutput, num_steps: int, stop: StopSignal) -> None:
    """Write the model to ``--output``, or to a new path if a signal has cut the run short.

    Raises:
        Terminated: A signal has cut the run short, and there are no checkpoints.
    """
    if not stop.has_cut_short():
        output.write(job)
        tell(f"The model is written to {output.path}.")
        return
    if num_steps == 0:
        raise Terminated(stop.number, "no batch was trained")
    path = output.write_unfinished(job, num_steps)
    raise Terminated(
        stop.number, f"the model after step {num_steps} is written to {path}. Only a run with --save can be resumed"
    )


def _count(option: str, text: str, limit: int) -> int | str:
    """Parse ``auto`` or a whole number up to ``limit``."""
    if text.lower() == "auto":
        return "auto"
    if text.isdecimal() and 1 <= float(text) <= limit:
        return int(text)
    raise CommandError(f"{option} {text} makes no sense: give auto or a whole number from 1 to {limit:,}")


def _budget(text: str | None) -> int | str | None:
    """Parse ``--budget`` into the engine's argument."""
    if text is None:
        return None
    from wavelet.budget.budget import Budget

    budget = int(text) if text.isdecimal() else text
    with refusing(ValueError):
        Budget.of(budget)
    return budget


def _resync(text: str) -> int | str | None:
    """Parse ``--resync`` into the engine's argument."""
    if text.lower() in ("auto", "none"):
        return None if text.lower() == "none" else "auto"
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise CommandError(f"--resync {text} makes no sense: give auto, none or a whole number from 1")


def _exchange(text: str | None) -> Choice | None:
    from wavelet.exchange.parsing import complete_choice_of

    if text is None:
        return None
    if num_ranks() == 1:
        raise CommandError("--exchange is for several ranks: begin with torchrun --nproc-per-node 2 -m wavelet")
    try:
        make = complete_choice_of(text)
    except ValueError as error:
        raise CommandError(f"--exchange {error}") from error
    try:
        return make()
    except (TypeError, ValueError) as error:
        raise CommandError(f"--exchange {text} makes no sense: {error}") from error


def _check(typed: list[str], options: dict[str, Any], plain: bool, steps: int | None, epochs: int | None) -> None:
    """Refuse options that contradict each other."""
    if plain and typed:
        raise CommandError(f"--plain trains the plain loop, which does not support {' and '.join(typed)}")
    if "--resync" in typed and options["update"] != "neighbour":
        raise CommandError(
            f"--resync belongs to --update neighbour; under {options['update']} there is nothing to average"
        )
    if steps and epochs:
        raise CommandError("give --steps or --epochs, not both")
    if plain and num_ranks() > 1:
        raise CommandError(
            "--plain trains on one rank, and it was started on several: use wavelet bench --ranks to compare"
        )


def _loop(job: Job, options: dict[str, Any], compile: bool, exchange: Choice | None, recipe: Recipe) -> Loop:
    """Build the training loop: the plain loop or Wavelet's engine.

    Raises:
        CommandError: The engine does not take this job or these options.
    """
    from wavelet.jobs.loops import PlainLoop, WavesLoop

    if options.get("streams") == "separate" and not next(job.model.parameters()).is_cuda:
        raise CommandError("--streams separate is for a GPU: add --device cuda, or leave it out")
    if options["update"] != "plain":
        with refusing(ValueError):
            return WavesLoop(job, **options, compile=compile, exchange=exchange, grad_scaler=recipe.grad_scaler(job))
    return PlainLoop(job, accumulate=options["accumulate"], compile=compile, grad_scaler=recipe.grad_scaler(job))
