"""`wavelet evaluate` and `wavelet predict`, which use a trained model.

Without ``--device``, the model runs on the CPU. The commands also take the data options in `EVALUATE_OPTIONS` and
`PREDICT_OPTIONS`, whose values arrive in the context variable `FINE_TUNING`.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sized
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, cast

import typer

from wavelet._utils.text.tables import Table, show, significant
from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.values import printable
from wavelet.jobs.labelled import read_labelled
from wavelet.jobs.reading_record import READING_OPTIONS, ReadingRecord
from wavelet.jobs.settings import FineTuning, num_held_out
from wavelet.jobs.summary import reading_lines
from wavelet.jobs.unlabelled import read_unlabelled
from wavelet.tools.cli import options, prediction_files
from wavelet.tools.cli.class_errors import show_class_errors
from wavelet.tools.cli.options import FINE_TUNING, CommandError, Device, Force, Json, Threads, refusing
from wavelet.tools.report.progress import Bar, tell

if TYPE_CHECKING:
    from wavelet.jobs.metrics import Metrics
    from wavelet.jobs.saved_model import SavedModel

EVALUATE_OPTIONS = ("data", *READING_OPTIONS, "max_length")
PREDICT_OPTIONS = (
    *("data", "text", "pair", "image", "text_column", "pair_column"),
    *("ignore_column", "drop_rows", "rows_in", "paragraphs", "max_length"),
)
_NUM_ERRORS_SHOWN = 10
_Item = TypeVar("_Item")

Model = Annotated[
    str, typer.Argument(metavar="MODEL", help="The --output of wavelet train, or a fine-tuned Hugging Face model.")
]
BatchSize = Annotated[int | None, typer.Option(min=1, help="Samples per batch.", show_default="as in training")]


def evaluate(
    model: Model,
    *,
    batch_size: BatchSize = None,
    threads: Threads = None,
    device: Device = None,
    json: Json = None,
    force: Force = False,
) -> None:
    """Score a trained model on labelled data, and show which classes it gets wrong.

    For example: `wavelet evaluate tuned --data test.csv`

    The data is read with the columns and templates of the training, unless you give others.
    """
    target, settings = options.json_file(json, force), _given_settings()
    with refusing(ValueError, ImportError):
        record = _record_of(model)
        examples = read_labelled(settings, record)
        tell("\n".join(map(printable, reading_lines(examples))))
        only_held_out = _has_held_out_part(examples, record)
        saved = _load(model, record, settings, threads, device)
        from wavelet.jobs.inference import labelled_batches, metrics_of

        loader = labelled_batches(saved, examples, batch_size or saved.batch_size, only_held_out=only_held_out)
        with Bar("evaluating", len(loader)) as bar:
            metrics = metrics_of(saved, _counted(loader, bar), has_answers=bool(examples.chats))
    num_examples = len(cast("Sized", loader.dataset))
    if target:
        about = {"command": "evaluate", "model": model, "task": record.task, "examples": num_examples}
        target.write({**about, **metrics.numbers(), **_errors_as_json(metrics)})

    table = Table(printable(model), ("", "value"), numbers=("value",))
    table.row("examples", f"{num_examples:,}")
    table.row("loss, the mean squared error" if record.task == "regression" else "loss", significant(metrics.loss))
    if metrics.matrix is not None:
        table.row("accuracy", significant(metrics.accuracy))
        table.row("macro F1", significant(metrics.macro_f1))
    show(table)
    if metrics.matrix is not None:
        show_class_errors(metrics.matrix, _NUM_ERRORS_SHOWN)


def predict(
    model: Model,
    *,
    output: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A .csv or .jsonl file.", show_default="CSV on standard output"),
    ] = None,
    batch_size: BatchSize = None,
    threads: Threads = None,
    device: Device = None,
    force: Force = False,
) -> None:
    """Label texts or images with a trained model, in the order of the input.

    For example: `wavelet predict tuned --data new.csv --output labels.csv`

    The score is the probability of the label, or for regression the predicted number.
    """
    write = prediction_files.WRITERS.get(".csv" if output is None else output.suffix.lower())
    if write is None:
        raise CommandError(f"--output {output} has no known format: let its name end in .csv or .jsonl")
    settings = _given_settings()
    if output is not None and output.resolve() in (source.resolve() for source in settings.sources()):
        raise CommandError(f"--output {output} would replace the data: give another file")
    target = options.output_file(output, force)
    with refusing(ValueError, ImportError):
        record = _record_of(model)
        data = read_unlabelled(settings, record)
        for note in data.check_images():  # so that a damaged image ends the command before the long work
            tell(note, sys.stderr)
        saved = _load(model, record, settings, threads, device)
        from wavelet.jobs.inference import predictions

        def write_to(path: Path) -> None:
            columns = prediction_files.columns_for(data.rows, has_labels=bool(record.classes))
            with (
                path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file,
                Bar("predicting", len(data.rows)) as bar,
            ):
                write(file, columns, _counted(predictions(saved, data, batch_size or saved.batch_size), bar))

        if target is not None:
            target.write_with(write_to)
            tell(f"{len(data.rows):,} predictions are written to {target.path}.")
            return
        with tempfile.TemporaryDirectory() as folder:  # a redirected output must not get half of the rows either
            write_to(complete := Path(folder, "predictions.csv"))
            with complete.open(encoding="utf-8") as file:
                shutil.copyfileobj(file, sys.stdout)


def _given_settings() -> FineTuning:
    settings = FINE_TUNING.get()
    if settings is None or settings.data is None:
        raise CommandError("the model needs texts or images: give --data PATH")
    return settings


def _record_of(model: str) -> ReadingRecord:
    if record := ReadingRecord.load(model):  # which spares the import of torch until the data has been read
        return record
    from wavelet.jobs.saved_model import inferred_record

    return inferred_record(model)


def _load(
    model: str, record: ReadingRecord, settings: FineTuning, threads: int | None, device: str | None
) -> SavedModel:
    from wavelet.jobs.saved_model import load_saved

    options.set_threads(threads)
    return load_saved(model, record, settings.max_length, options.choose_device(device))


def _has_held_out_part(examples: Examples, record: ReadingRecord) -> bool:
    """Return whether the run has validated on a part of these examples. Warn if trained ones will be scored."""
    if not record.is_training_data(examples):
        if record.overlaps(examples):
            warn("some of these examples were in the data of the training, so the scores may be too good.", DataWarning)
        return False
    if record.has_validation or not num_held_out(len(examples.texts)):
        warn("the model was trained on these examples, so it will do worse on new ones.", DataWarning)
        return False
    tell("This is the data of the training, so only the examples that it held out are scored.")
    return True


def _counted(items: Iterable[_Item], bar: Bar) -> Iterator[_Item]:
    for count, item in enumerate(items, 1):
        yield item
        bar.update(count)


def _errors_as_json(metrics: Metrics) -> dict[str, Any]:
    if metrics.matrix is None:
        return {"classes": [], "confusions": []}
    return {
        "classes": [score._asdict() for score in metrics.matrix.class_scores()],
        "confusions": [confusion._asdict() for confusion in metrics.matrix.confusions()],
    }
