"""`wavelet predict`, which labels texts or images with a trained model."""

import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from wavelet._utils.text.terminal import printable
from wavelet.jobs.unlabelled import read_unlabelled
from wavelet.tools.cli import options, prediction_files
from wavelet.tools.cli.inference import BatchSize, Model, check_not_data, counted, given_settings, load_model, record_of
from wavelet.tools.cli.options import CommandError, Device, Force, Threads, refusing
from wavelet.tools.report.progress import Bar, tell

PREDICT_OPTIONS = (
    *("data", "text", "pair", "image", "text_column", "pair_column"),
    *("ignore_column", "drop_rows", "rows_in", "paragraphs", "encoding", "max_length"),
)


def predict(
    model: Model,
    *,
    output: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A .csv or .jsonl file.", show_default="CSV on standard output"),
    ] = None,
    id_column: Annotated[
        str | None, typer.Option(metavar="NAME", help="The column of ids to copy.", show_default="by its name")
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
    settings = given_settings()
    check_not_data(output, "--output", settings)
    target = options.output_file(output, force)
    with refusing(ValueError, ImportError):
        record = record_of(model)
        data = read_unlabelled(settings, record, id_column)
        for note in data.notes:
            tell(note, sys.stderr)  # Standard output may be the CSV.
        for note in data.check_images():  # so that a damaged image ends the command before the long work
            tell(note, sys.stderr)
        saved = load_model(model, record, settings, threads, device)
        from wavelet.jobs.inference import predictions

        def write_to(path: Path) -> None:
            columns = prediction_files.columns_for(data.rows, has_labels=bool(record.classes))
            with (
                path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file,
                Bar("predicting", len(data.rows)) as bar,
            ):
                write(file, columns, counted(predictions(saved, data, batch_size or saved.batch_size), bar))

        if target is not None:
            target.write_with(write_to)
            tell(f"{len(data.rows):,} predictions are written to {target.path}.")
            return
        with tempfile.TemporaryDirectory() as folder:  # a redirected output must not get half of the rows either
            write_to(complete := Path(folder, "predictions.csv"))
            with complete.open(encoding="utf-8") as file:
                is_shown = sys.stdout.isatty()
                sys.stdout.writelines(printable(line.removesuffix("\n")) + "\n" if is_shown else line for line in file)
