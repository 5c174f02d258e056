"""What `wavelet evaluate` and `wavelet predict` share.

Without ``--device``, the model runs on the CPU. The commands' data options arrive in the context variable
`FINE_TUNING`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from wavelet.jobs.overwriting import check_replaces_nothing
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import FineTuning
from wavelet.tools.cli import options
from wavelet.tools.cli.options import FINE_TUNING, CommandError, refusing
from wavelet.tools.report.progress import Bar

if TYPE_CHECKING:
    from wavelet.jobs.saved_model import SavedModel


Model = Annotated[
    str, typer.Argument(metavar="MODEL", help="The --output of wavelet train, or a fine-tuned Hugging Face model.")
]
BatchSize = Annotated[int | None, typer.Option(min=1, help="Samples per batch.", show_default="as in training")]


def given_settings() -> FineTuning:
    """Return the data options of the command, which must name some data."""
    settings = FINE_TUNING.get()
    if settings is None or settings.data is None:
        raise CommandError("the model needs texts or images: give --data PATH")
    return settings


def check_not_data(output: Path | None, option: str, settings: FineTuning) -> None:
    """Refuse an output that would replace data or a file of a model. ``option`` is the flag that has named it."""
    if output is not None:
        with refusing(ValueError):
            check_replaces_nothing(output, option, settings)


def record_of(model: str) -> ReadingRecord:
    """Return how the model's training data was read, or else what its configuration says."""
    if record := ReadingRecord.load(model):  # which spares the import of torch until the data has been read
        return record
    from wavelet.jobs.saved_model import inferred_record

    return inferred_record(model)


def load_model(
    model: str, record: ReadingRecord, settings: FineTuning, threads: int | None, device: str | None
) -> SavedModel:
    """Load the model with its tokenizer or image processor."""
    from wavelet.jobs.saved_model import load_saved

    options.set_threads(threads)
    return load_saved(model, record, settings.max_length, options.choose_device(device))


def counted[Item](items: Iterable[Item], bar: Bar) -> Iterator[Item]:
    """Yield the items, and advance the progress bar after each."""
    for count, item in enumerate(items, 1):
        yield item
        bar.update(count)
