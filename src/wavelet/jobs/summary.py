"""Describes the data of a fine-tuning job, so that the user can check it before training."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from wavelet.jobs.data.values import printable
from wavelet.jobs.datafile import Examples

_NUM_CLASSES_SHOWN = 10
_NUM_FILES_SHOWN = 3


def summarize(
    examples: Examples, num_training: int, num_validation: int, num_cut: int, first: Sequence[tuple[str, str]]
) -> list[str]:
    """Return the lines of the summary. `first` has the role and the text of each part of the first example."""
    counts = f"Examples: {num_training:,} for training, {num_validation:,} for validation"
    if num_cut:
        counts += f"; {num_cut:,} reach the length limit"
    shown = [f"  {role}: {text}" for role, text in first]
    lines = [*_reading(examples), counts, "The first example, as the model sees it:", *shown]
    return [printable(line) for line in lines]


def _reading(examples: Examples) -> Iterator[str]:
    if examples.labels:
        counts = Counter(examples.labels)
        classes = [f"{name} ({counts[name]:,})" for name in examples.classes]
        yield f"Task: {examples.form}, {len(classes)} classes"
        yield f"Classes: {_first_of(classes, _NUM_CLASSES_SHOWN)}"
    else:
        yield f"Task: {examples.form}"
    if len(examples.files) > 1:
        yield f"Files: {_first_of([str(file) for file in examples.files], _NUM_FILES_SHOWN)}"
    used = [f"{name} (--{role}-column)" for role, name in examples.columns._asdict().items() if name]
    used += [name if name == role else f"{name} ({role})" for role, name in examples.companions.items()]
    if used:
        yield f"Columns used: {', '.join(used)}"
        yield f"Columns ignored: {', '.join(examples.ignored) or 'none'}"
    if examples.left_out:
        yield f"Rows left out: {', '.join(f'{count:,} {reason}' for reason, count in examples.left_out.items())}"


def _first_of(items: Sequence[str], limit: int) -> str:
    listed = ", ".join(items[:limit])
    return f"{listed}, and {len(items) - limit:,} more" if len(items) > limit else listed
