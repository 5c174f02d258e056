"""Reads the examples of data files: texts or pairs with labels, plain texts, or prompts and chats with answers."""

from __future__ import annotations

import gc
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

from wavelet.jobs.data import labels as label_checks
from wavelet.jobs.data import unused
from wavelet.jobs.data.chats import Chat, has_answer
from wavelet.jobs.data.columns import choose_columns
from wavelet.jobs.data.conversations import find_companions, read_conversations
from wavelet.jobs.data.names import CHAT_COLUMNS, SCORE_COLUMNS, Columns, normalize
from wavelet.jobs.data.records import FileContents, read_files
from wavelet.jobs.data.rows import RowSelection
from wavelet.jobs.data.sources import find_files
from wavelet.jobs.data.values import Record, columns_of, is_messages, printable, strings_in

_NO_COLUMNS = Columns()


@dataclass(frozen=True)
class Examples:
    """What a file holds to train on. It unpacks as ``texts, labels``.

    Args:
        texts: the texts, the first of each pair, or the message before each chat's first answer.
        labels: the class of each text, for classification.
        pairs: the second text of each pair.
        scores: the number to predict for each text, for regression.
        chats: conversations, or prompts with their answers. They are trained on in place of `texts`.
        columns: the columns that were read.
        companions: the columns or message fields that gave the system prompt, earlier turns, choices or reasoning.
        ignored: the other columns and message fields.
        class_names: the names that the files give to the class numbers, in the order of those.
        left_out: the number of rows that are not among the examples, by the reason in words.
        files: the files that were read.
    """

    texts: list[str]
    labels: list[str] | None
    _: KW_ONLY
    pairs: list[str] | None = None
    scores: list[float] | None = None
    chats: list[Chat] | None = None
    columns: Columns = _NO_COLUMNS
    companions: Mapping[str, str] = field(default_factory=dict)
    ignored: tuple[str, ...] = ()
    class_names: tuple[str, ...] = ()
    left_out: Mapping[str, int] = field(default_factory=dict)
    files: tuple[Path, ...] = ()

    def __iter__(self) -> Iterator[list[str] | None]:
        return iter((self.texts, self.labels))

    @property
    def classes(self) -> list[str]:
        """The classes that occur, in the order of their numbers if they have any, and otherwise alphabetically."""
        found = set(self.labels or ())
        if self.class_names:
            return [name for name in self.class_names if name in found]
        return sorted(found, key=lambda label: (len(label) if label.isdecimal() else 0, label))

    @property
    def task(self) -> str:
        """The value of ``--task`` that these examples are for."""
        return "classification" if self.labels else "regression" if self.scores else "lm"

    @property
    def form(self) -> str:
        """The task in words."""
        if self.task == "lm":
            return "language modelling with the loss on " + ("the answers" if self.chats else "all tokens")
        return f"{self.task} of {'text pairs' if self.pairs else 'texts'}"


@contextmanager
def _without_collections() -> Iterator[None]:
    """Records form no cycles, and the collector's passes over them would make large files slower per line."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The arguments of `read_examples`, with normalized names. `source` is what messages call the data."""

    source: str
    task: str | None
    asked: Columns
    reasoning: str | None
    ignored: Sequence[str]
    conditions: Sequence[str]
    classes: Collection[str] | None
    like: Examples | None
    held_out: Sequence[Path]


@_without_collections()
def read_examples(
    path: Path | Sequence[Path],
    *,
    task: str | None = None,
    labelled: bool | None = None,
    text_column: str | None = None,
    pair_column: str | None = None,
    label_column: str | None = None,
    answer_column: str | None = None,
    reasoning_column: str | None = None,
    ignore_columns: Sequence[str] = (),
    drop_rows: Sequence[str] = (),
    held_out: Sequence[Path] = (),
    classes: Collection[str] | None = None,
    like: Examples | None = None,
) -> Examples:
    """Read data files, whose suffixes give their formats. Columns that are not named are recognized by their names.

    Args:
        path: one or several files, folders or patterns.
        task: ``"classification"``, ``"regression"`` or ``"lm"``; None decides by the columns.
        labelled: without a `task`, True for classification and False for language modelling.
        reasoning_column: the column or message field to train on before each answer.
        ignore_columns: columns and message fields to treat as if they were not there.
        drop_rows: conditions of the form ``COLUMN=VALUE``. A row that meets one is left out.
        held_out: the validation data, which is not read as part of a folder or a pattern.
        classes: the labels that are allowed; None allows any.
        like: the training examples, whose task and classes these must have.

    Raises:
        ValueError: the data is unreadable, malformed or ambiguous. The message names the file and the line.
    """
    sources = [path] if isinstance(path, Path) else list(path)
    if like:
        task, classes = like.task, set(like.labels) if like.labels else None
    elif task is None and labelled is not None:
        task = "classification" if labelled else "lm"
    named = (text_column, pair_column, label_column, answer_column)
    request = _Request(
        source=", ".join(map(str, sources)),
        task=task,
        asked=Columns(*(normalize(name) if name else None for name in named)),
        reasoning=normalize(reasoning_column) if reasoning_column else None,
        ignored=[normalize(name) for name in ignore_columns],
        conditions=drop_rows,
        classes=classes,
        like=like,
        held_out=held_out,
    )
    try:
        validation_files = find_files(held_out, option="--validation")
        files = find_files(sources, option="--validation" if like else "--data", without=validation_files)
        return _read(files, request)
    except OSError as error:
        raise ValueError(printable(f"{error.filename or request.source} cannot be read: {error.strerror}.")) from error
    except ValueError as error:
        raise ValueError(printable(str(error))) from error


def _read(files: Sequence[Path], request: _Request) -> Examples:
    try:
        contents = read_files(files, request.asked, whole_lines=request.task == "lm")
        return replace(_examples(contents, request), files=tuple(files))
    except ValueError as error:
        raise ValueError(f"{request.source}: {error}.") from error


def _examples(contents: FileContents, request: _Request) -> Examples:
    if not contents.records:
        raise ValueError("it has no examples")
    rows = RowSelection(contents.records, request.source)
    is_all_data = not (request.held_out or request.like)  # otherwise a condition may be meant for the other part
    for condition in request.conditions:
        rows.drop(condition, must_match=is_all_data)
    all_columns = columns_of(contents.records)
    present = [name for name in all_columns if name not in request.ignored]
    columns = _choose(rows.records, present, request)
    _leave_out_incomplete(rows, columns, contents)

    first_text = rows.records[0][1][columns.text or ""]
    is_chat = is_messages(first_text) or (isinstance(first_text, list) and columns.text in CHAT_COLUMNS)
    generates = bool(columns.answer) or (is_chat and not columns.label)
    if request.reasoning and not generates:
        raise ValueError("--reasoning-column needs prompts with answers, or chats: leave it out")
    if generates:
        examples = _conversations(rows, present, columns, contents, request)
    else:
        examples = _texts(rows.records, columns, contents, request)
    if request.like and examples.form != request.like.form:
        raise ValueError(
            f"it is for {examples.form}, and the training data for {request.like.form}: give the same columns"
        )

    used = {*columns.names(), *examples.companions.values()}
    undecided = [name for name in present if name not in used | rows.filtered]
    is_named = bool(request.asked.text or request.like)
    unused.check_columns(rows.records, undecided, columns, generates=generates, is_named=is_named)
    ignored = (*(name for name in all_columns if name not in used), *examples.ignored)
    if not request.like and (unknown := [name for name in request.ignored if name not in ignored]):
        raise ValueError(f"its columns are {', '.join(all_columns)}: correct --ignore-column {unknown[0]}")
    return replace(examples, columns=columns, ignored=tuple(dict.fromkeys(ignored)), left_out=dict(rows.left_out))


def _choose(records: Sequence[Record], present: Sequence[str], request: _Request) -> Columns:
    asked, like = request.asked, request.like
    if both := [name for name in (*asked, request.reasoning) if name in request.ignored]:
        raise ValueError(f"the column {both[0]} is both used and ignored: leave out one of its options")
    if like and like.columns.text and set(like.columns.names()) <= set(present):
        asked = like.columns
    return choose_columns(records, present, asked, request.task)


def _leave_out_incomplete(rows: RowSelection, columns: Columns, contents: FileContents) -> None:
    needed = columns._replace(pair=None) if columns.answer else columns  # a prompt's context is optional
    for column in needed.names():
        for file, present in contents.columns_by_file.items():
            if column not in present:
                raise ValueError(f"{file} has no column {column!r}, unlike the other files: give files of one form")
        rows.leave_out_blank(column)
    target = columns.label or columns.answer
    if target is not None and target in contents.class_names:  # among named classes, -1 means "no label"
        rows.leave_out(lambda record: record[1][target] == -1, f"no value for {target!r}")


def _conversations(
    rows: RowSelection, present: Sequence[str], columns: Columns, contents: FileContents, request: _Request
) -> Examples:
    companions = find_companions(rows.records, present, columns, request.reasoning)
    chats = read_conversations(rows.records, columns, companions, class_names=contents.class_names)

    holders = [name for name in (columns.text, columns.answer, companions.history) if name]
    fields = unused.message_fields(rows.records, holders)
    if request.reasoning and not request.like and request.reasoning not in (*present, *fields):
        raise ValueError(f"no column or message field is named {request.reasoning}: correct --reasoning-column")
    fields.pop(request.reasoning or "", None)
    unused.check_fields({name: values for name, values in fields.items() if name not in request.ignored})

    unanswered = {id(record) for record, chat in zip(rows.records, chats, strict=True) if not has_answer(chat)}
    rows.leave_out(lambda record: id(record) in unanswered, "no answer from the assistant")
    chats = [chat for chat in chats if has_answer(chat)]
    prompts = [next(chat[i].content for i in range(len(chat)) if chat[i + 1].is_answer) for chat in chats]
    found = {role: name for role, name in companions._asdict().items() if name}
    return Examples(prompts, None, chats=chats, companions=found, ignored=tuple(fields))


def _texts(records: Sequence[Record], columns: Columns, contents: FileContents, request: _Request) -> Examples:
    assert columns.text is not None
    texts = strings_in(records, columns.text)
    if columns.label is None:
        return Examples(texts, None)
    pairs = strings_in(records, columns.pair) if columns.pair else None
    has_scores = request.task is None and not request.asked.label and columns.label in SCORE_COLUMNS
    if request.task == "regression" or has_scores:
        scores = label_checks.read_scores(records, columns.label, request.source)
        return Examples(texts, None, pairs=pairs, scores=scores)

    labels = strings_in(records, columns.label)
    class_names = _class_names(labels, contents.class_names.get(columns.label, ()), request.like)
    if class_names:
        labels = label_checks.name_classes(records, labels, class_names)
    elif not request.like:
        label_checks.check_classes_are_meant(records, labels, columns, request.source, is_asked_for=bool(request.task))
    label_checks.check_spellings(records, labels, columns.label, request.source, request.classes)
    return Examples(texts, labels, pairs=pairs, class_names=tuple(class_names))


def _class_names(labels: Sequence[str], stored: Sequence[str], like: Examples | None) -> Sequence[str]:
    """The names for these labels, if they are class numbers. Validation data follows the training data in that."""
    if len(set(stored)) < len(stored):  # two classes of one name must stay apart
        return ()
    if like is None or (stored and like.class_names):
        return stored
    if set(labels) <= set(like.classes):
        return ()
    return stored or (like.class_names if all(label.isdecimal() for label in labels) else ())
