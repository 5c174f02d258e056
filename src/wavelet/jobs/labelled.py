"""Reads labelled data for a saved model, as the validation data of its training was read."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from wavelet._utils.phases import Phase, in_phase
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.image_files import FULL_DECODING
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.sources import EVALUATED_DATA, is_table, validation_split
from wavelet.jobs.data.wrapped import RowsIn
from wavelet.jobs.datafile import read_request, reporting_errors
from wavelet.jobs.reading_record import ReadingRecord, roles_named_by
from wavelet.jobs.settings import FineTuning


@in_phase(Phase.READING)
def read_labelled(given: FineTuning, record: ReadingRecord) -> Examples:
    """Read the data in `given`, whose options override the record's. Of a folder with splits, read the validation one.

    The recorded ``--drop-rows`` apply after the given ones, except for one that would leave no row.

    Args:
        given: The data options of the current command, including the paths of ``--data``.
        record: The task, the classes and the data options that were saved with the model.

    Raises:
        ValueError: The data is unreadable or ambiguous, is for another task, or has a class that the model lacks.
    """
    if given.task not in (None, record.task):
        raise ValueError(f"The model's task is {record.task}: leave out --task {given.task}.")
    sources = given.sources()
    like = _stand_in(record, Columns() if roles_named_by(given) else Columns(**record.columns))
    request = _request_for(sources, given, record, like)
    with reporting_errors(request.source):
        splits = [validation_split(source) for source in sources]
    # A folder with splits must not bring in the files of its other splits.
    request = replace(request, held_out=[file for split in splits for file in split.other_files])
    examples = read_request([split.source for split in splits], request)
    if (examples.task, examples.are_images) != (like.task, like.are_images):
        raise ValueError(f"{request.source}: it is for {examples.form}, and the model is not: give other data.")
    notes = list(examples.notes)
    if len(examples.files) == 1 and list(examples.files) != sources:
        notes.append(f"File: {examples.files[0]}")
    if record.form is None and examples.class_names and examples.class_names == like.class_names:
        notes.append(f"The labels are taken for the numbers of the model's classes, so 0 is {record.classes[0]}.")
    return replace(examples, notes=tuple(notes))


def _request_for(sources: Sequence[Path], given: FineTuning, record: ReadingRecord, like: Examples) -> DataRequest:
    """Return the request for a run's validation data, changed where the data of a later command is different."""
    request = record.applied_to(given).request(sources, like)
    conditions = given.drop_rows or ()
    recorded = [condition for condition in record.options.get("drop_rows", ()) if condition not in conditions]
    return replace(
        request,
        form=record.form,  # `like` has no texts, so it cannot tell pairs or chats
        option=EVALUATED_DATA,  # messages must name --data, and not --validation
        # The user's conditions are meant for this very data, and must match. The recorded ones need not.
        conditions=[*conditions, *recorded],
        recorded_conditions=recorded,
        must_match=True,
        # A recorded option was chosen for other files, so it is trusted less than one that is given for these.
        is_input_recorded="text" not in roles_named_by(given),
        rows_in=RowsIn(given.rows_in, is_validation=False) if given.rows_in else request.rows_in,
        paragraphs=bool(given.paragraphs) or (request.paragraphs and not any(map(is_table, sources))),
    )


def _stand_in(record: ReadingRecord, columns: Columns) -> Examples:
    """Return examples without texts that tell the readers what the training examples would tell them."""
    may_be_numbered = record.form is None and not any(name.isdecimal() for name in record.classes)
    return Examples(
        [],
        record.classes if record.task == "classification" else None,
        scores=[0.0] if record.task == "regression" else None,
        columns=columns,
        class_names=tuple(record.classes if may_be_numbered else record.class_names),
        checksums=[] if record.decoding else None,
        decoding=record.decoding or FULL_DECODING,
    )
