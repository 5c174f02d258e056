"""Describes the data of a fine-tuning job, so that the user can check it before training."""

from collections import Counter
from collections.abc import Iterable, Iterator

from wavelet._utils.text.tables import first_of
from wavelet._utils.text.terminal import printable
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.names import as_written

_NUM_CLASSES_SHOWN = 10
_NUM_FILES_SHOWN = 3
_MAX_CHARACTERS_SHOWN = 400

ExamplePart = tuple[str, str, bool]
"""A part of an example: its role, its text, and whether the loss covers it."""


def summarize(examples: Examples, num_training: int, num_validation: int) -> list[str]:
    """Return the lines that say what was read, and what the model will learn from the first example."""
    counts = f"Examples: {num_training:,} for training, {num_validation:,} for validation"
    lines = [*reading_lines(examples), counts, "The first example:", *part_lines(_first_example(examples))]
    return [printable(line) for line in lines]


def reading_lines(examples: Examples) -> list[str]:
    """Return the lines that name the task, the classes, the files, the columns and the rows that are left out."""
    return [printable(line) for line in _reading(examples)]


def part_lines(parts: Iterable[ExamplePart]) -> list[str]:
    """Return a line for each part of an example."""
    lines = []
    for role, text, is_learned in parts:
        half = _MAX_CHARACTERS_SHOWN // 2
        shown = text if len(text) <= _MAX_CHARACTERS_SHOWN else f"{text[:half]} […] {text[-half:]}"
        lines.append(printable(f"  {role}{' (learned)' if is_learned else ''}: {shown!r}"))
    return lines


def _first_example(examples: Examples) -> Iterator[ExamplePart]:
    if examples.chats:
        yield from examples.chats[0]
        return
    yield "image" if examples.are_images else "text", examples.texts[0], examples.task == "lm"
    if examples.pairs:
        yield "second text", examples.pairs[0], False
    if examples.labels:
        yield "class", examples.labels[0], True
    if examples.scores:
        yield "score", str(examples.scores[0]), True


def _reading(examples: Examples) -> Iterator[str]:
    if examples.labels:
        counts = Counter(examples.labels)
        classes = [f"{name} ({counts[name]:,})" for name in examples.classes]
        yield f"Task: {examples.form}, {len(classes)} {'class' if len(classes) == 1 else 'classes'}"
        yield f"Classes: {first_of(classes, _NUM_CLASSES_SHOWN)}"
    else:
        yield f"Task: {examples.form}"
    if len(examples.files) > 1:
        yield f"Files: {first_of([str(file) for file in examples.files], _NUM_FILES_SHOWN)}"
    yield from examples.notes
    columns = examples.columns
    roles = {role: columns.option(role) for role in columns._fields} | (
        {"text": "--image"} if examples.are_images else {}
    )
    used = [f"{name} ({roles[role]})" for role, name in columns._asdict().items() if name]
    used += [as_written(name) + ("" if name == role else f" ({role})") for role, name in examples.companions.items()]
    if used:
        yield f"Columns used: {', '.join(used)}"
        yield f"Columns ignored: {', '.join(map(as_written, examples.ignored)) or 'none'}"
    if examples.left_out:
        yield f"Rows left out: {', '.join(f'{count:,} {reason}' for reason, count in examples.left_out.items())}"
