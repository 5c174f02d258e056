"""`wavelet evaluate`, which scores a trained model on labelled data."""

from __future__ import annotations

from collections.abc import Sequence, Sized
from typing import TYPE_CHECKING, Any, cast

from wavelet._utils.text.tables import Table, show, significant
from wavelet._utils.text.terminal import printable
from wavelet._utils.text.warnings import DataWarning, TrainingWarning, warn
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.held_out import checksums_of_inputs
from wavelet.jobs.labelled import read_labelled
from wavelet.jobs.reading_record import READING_OPTIONS, are_many_among
from wavelet.jobs.summary import reading_lines
from wavelet.tools.cli import options
from wavelet.tools.cli.class_errors import show_class_errors
from wavelet.tools.cli.inference import BatchSize, Model, check_not_data, counted, given_settings, load_model, record_of
from wavelet.tools.cli.options import Device, Force, Json, Threads, refusing
from wavelet.tools.report.progress import Bar, tell

if TYPE_CHECKING:
    from wavelet.jobs.metrics import Metrics
    from wavelet.jobs.saved_model import SavedModel

EVALUATE_OPTIONS = ("data", *READING_OPTIONS, "max_length")
_NUM_ERRORS_SHOWN = 10
_LOSS_NAMES = {
    "classification": "loss",
    "regression": "loss, the mean squared error",
    "lm": "loss, the mean over tokens",
}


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
    settings = given_settings()
    check_not_data(json, "--json", settings)
    target = options.json_file(json, force)
    with refusing(ValueError, ImportError):
        record = record_of(model)
        examples = read_labelled(settings, record)
        tell("\n".join(map(printable, reading_lines(examples))))
        saved = load_model(model, record, settings, threads, device)
        from wavelet.jobs.inference import labelled_batches, metrics_of

        loader = labelled_batches(saved, examples, _indexes_to_score(saved, examples), batch_size or saved.batch_size)
        with Bar("evaluating", len(loader)) as bar:
            metrics = metrics_of(saved, counted(loader, bar))
    num_examples, constant = len(cast("Sized", loader.dataset)), metrics.constant_guess
    assert constant is not None
    if target:
        about = {"command": "evaluate", "model": model, "task": record.task, "examples": num_examples}
        target.write({**about, **metrics.numbers(), **_errors_as_json(metrics), "constant_guess": constant._asdict()})

    numbers = "value", "constant guess"
    table = Table(printable(model), ("", *numbers), numbers=numbers)
    table.row("examples", f"{num_examples:,}", "")
    table.row(_LOSS_NAMES[record.task], significant(metrics.loss), significant(constant.loss))
    if metrics.matrix is not None:
        table.row("accuracy", significant(metrics.accuracy), significant(constant.accuracy))
        table.row("macro F1", significant(metrics.macro_f1), significant(constant.macro_f1))
    show(table)
    tell(printable(f"The constant guess is {constant.guess}."))
    if metrics.matrix is not None:
        show_class_errors(metrics.matrix, _NUM_ERRORS_SHOWN)
    if shortfall := metrics.shortfall():
        warn(printable(f"{shortfall}."), TrainingWarning)


def _indexes_to_score(saved: SavedModel, examples: Examples) -> Sequence[int]:
    """Return all examples, or of the run's own data only the held-out ones. Warn if trained ones will be scored."""
    from wavelet.jobs.inference import held_out_split

    record, everything = saved.record, range(len(examples.texts))
    if not record.is_training_data(examples):
        if record.overlaps(examples):
            warn("some of these examples were in the data of the training, so the scores may be too good.", DataWarning)
        return everything
    held_out, trained = ([], []) if record.has_validation else held_out_split(saved, examples)
    if not held_out:
        warn("the model was trained on these examples, so it will do worse on new ones.", DataWarning)
        return everything
    tell("This is the data of the training, so only the examples that it held out are scored.")
    inputs = checksums_of_inputs(examples)
    if are_many_among([inputs[index] for index in held_out], (inputs[index] for index in trained)):
        warn("the model was trained on copies of some held-out examples, so the scores may be too good.", DataWarning)
    return held_out


def _errors_as_json(metrics: Metrics) -> dict[str, Any]:
    if metrics.matrix is None:
        return {"classes": [], "confusions": []}
    return {
        "classes": [score._asdict() for score in metrics.matrix.class_scores()],
        "confusions": [confusion._asdict() for confusion in metrics.matrix.confusions()],
    }
