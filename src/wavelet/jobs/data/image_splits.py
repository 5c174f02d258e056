"""Guards against training on the test images that a table lists by paths such as ``test/1.jpg``.

The name of that folder becomes a column, so ``--drop-rows`` and ``--ignore-column`` settle the matter as they do for a
column of splits.
"""

import os
from collections.abc import Sequence

from wavelet.jobs.data.image_tables import are_embedded, listed_paths
from wavelet.jobs.data.names import HELD_OUT, TRAINING
from wavelet.jobs.data.rows import RowSelection
from wavelet.jobs.data.splits import refuse_held_out
from wavelet.jobs.data.values import Record, filled, strings_in

SPLIT_FOLDER = "split_folder"


def add_split_folders(records: Sequence[Record], image_column: str, label_column: str) -> None:
    """Give each record the column `SPLIT_FOLDER`, with the folder in its image's path that is named as a split."""
    if are_embedded(filled(records, image_column)):
        return
    folders = [[part.lower() for part in path.parent.parts] for path in listed_paths(records, image_column)]
    num_shared = len(os.path.commonprefix(folders))  # noqa: RUF071  # A shared start such as /home/dev means nothing.
    splits = []
    for parts, label in zip(folders, strings_in(records, label_column), strict=True):
        own = (part for part in parts[num_shared:] or parts[-1:] if part != label.lower())
        splits.append(next((part for part in own if TRAINING.search(part) or HELD_OUT.search(part)), ""))
    # Among many other folders, test_tube is a class.
    is_divided = len(set(splits)) > 1 and sum(map(bool, splits)) > len(splits) / 2
    for (_, values), split in zip(records, splits, strict=True):
        is_exact = TRAINING.fullmatch(split) or HELD_OUT.fullmatch(split)
        values.setdefault(SPLIT_FOLDER, split if is_divided or is_exact else "")


def check_split_folders(rows: RowSelection, source: str, *, is_chosen: bool) -> None:
    """Raise a ValueError if some of the images lie in folders for evaluation.

    If all images lie in such folders, this only warns.

    Args:
        rows: The rows that remain for training, after `add_split_folders`.
        source: The name of the data in messages.
        is_chosen: Whether an option has already chosen among the splits, which also makes the error a warning.
    """
    splits = list(dict.fromkeys(str(values.get(SPLIT_FOLDER, "")) for _, values in rows.records))
    held_out = [split for split in splits if HELD_OUT.search(split) and not TRAINING.search(split)]
    if held_out:
        finding, warns = "it lists images in folders that seem to be", is_chosen or held_out == splits
        refuse_held_out(finding, SPLIT_FOLDER, SPLIT_FOLDER, held_out, source=source, warns=warns)
