"""Builds the error message for data with unrecognized columns: it shows the fields, and suggests templates.

A suggestion, or *offer*, is only shown and never applied. It names a field only if no other field could have that role,
or if the field's name implies the role. Otherwise it has a placeholder.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from wavelet.jobs.data import kinds, names
from wavelet.jobs.data.chats import are_replies
from wavelet.jobs.data.names import (
    PLACEHOLDER,
    Columns,
    TemplateName,
    as_written,
    column_name,
    is_identifying,
    normalize,
)
from wavelet.jobs.data.splits import are_splits
from wavelet.jobs.data.values import Record, as_number, has_roles, is_blank, is_messages, spread

_MAX_FIELDS = 30
_MAX_DEPTH = 7  # where Label Studio keeps its labels
_MAX_CHARACTERS_SHOWN = 60
_MIN_SHARE_FILLED = 0.1  # a field that fewer rows have is a remark
_ANSWER_NAMES = (*names.ANSWER_COLUMNS, "answers", "summary", "reply", "solution", "target")
_LABEL_NAMES = (*names.LABEL_COLUMNS, *names.SCORE_COLUMNS, "gold_label", "label_id", "answer", "target", "rating")

_Fields = dict[str, list[Any]]
"""The values in a sample of the records, by the path that a template would write between braces."""


def show_and_offer(records: Sequence[Record], task: str | None, option: str = "") -> str:
    """Return the end of an error message: each field with a sample, and suggested options, prefixed by `option`.

    ``task`` is the task that the offers must suit, such as ``"lm"``, or None if the user has not named a task.
    """
    offers = _offers(_usable_fields(records), task)
    remedy = ", or ".join(f"`{f'{option} {flags}'.strip()}` to {purpose}" for flags, purpose in offers)
    if f"{{{PLACEHOLDER}}}" in remedy:
        remedy += f". Write a field in place of each {PLACEHOLDER}"
    return f"{show_fields(records)}\nChoose the fields with templates, such as {remedy}"


def offer_texts(records: Sequence[Record], *, needs_pair: bool) -> str:
    """Return the end of an error message for data that needs no labels: its fields, and the options for its texts.

    ``needs_pair`` says that each example must have a second text.
    """
    texts = [path for path, values in _usable_fields(records).items() if kinds.are_texts(values)]
    columns = Columns(PLACEHOLDER, PLACEHOLDER) if needs_pair else Columns(only(texts, names.TEXT_COLUMNS))
    hint = f". Write a field in place of each {PLACEHOLDER}" if PLACEHOLDER in columns else ""
    if len(records) == 1 and any(map(is_messages, records[0][1].values())):
        hint += ". If a list holds the rows, name it with --rows-in"
    return f"{show_fields(records)}\nGive `{columns.templates()}`{hint}"


def show_fields(records: Sequence[Record]) -> str:
    """Return the lines of an error message that show each field with a sample."""
    fields = _fields(records)
    width = max(map(len, fields), default=0) + len("{}")
    lines = [f"  {f'{{{path}}}':<{width}}  {_shortened(values[0])}" for path, values in fields.items()]
    return "\n".join(["These are its fields:", *lines])


def possible_labels(records: Sequence[Record]) -> list[str]:
    """Return the fields that could hold classes."""
    return [path for path, values in _usable_fields(records).items() if _could_be_label(path, values)]


def label_among(candidates: Sequence[str]) -> str:
    """Return the field to offer as the label, or the placeholder if that is not certain."""
    label = only(candidates, _LABEL_NAMES)
    is_bookkeeping = names.BOOKKEEPING.fullmatch(normalize(label)) and not _is_named(label, _LABEL_NAMES)
    return PLACEHOLDER if is_bookkeeping else label


def only(candidates: Sequence[str], usual_names: Sequence[str] = ()) -> str:
    """Return the only candidate, or the only one with a usual name, and otherwise the placeholder."""
    found = [path for path in candidates if _is_named(path, usual_names)] or candidates
    return found[0] if len(found) == 1 else PLACEHOLDER


def _offers(fields: _Fields, task: str | None) -> Iterator[tuple[str, str]]:
    """The options and the purpose of each way to train."""
    lists = [] if task == "regression" else [path for path in fields if _lists_classes(fields[path])]
    scores = [path for path, values in fields.items() if path not in lists and kinds.are_scores(values)]
    classes = [path for path in fields if path in lists or (path not in scores and _could_be_label(path, fields[path]))]
    texts = [path for path, values in fields.items() if path not in classes and kinds.are_texts(values)]
    prose = [path for path in texts if kinds.is_prose(fields[path])] or texts
    chats = [path for path, values in fields.items() if has_roles(values[0])]
    answers = [path for path in texts if _is_named(path, _ANSWER_NAMES)]
    if not answers and any(_is_named(path, ("text", *names.PROMPT_COLUMNS)) for path in prose):
        answers = [path for path in prose if normalize(path) == "code"]  # elsewhere, code is as often the input
    if task == "regression":
        scores += [path for path in classes if as_number(fields[path][0]) is not None]

    is_sole = not answers and len({*classes, *scores}) == 1
    if task == "classification" or (task is None and not chats and (classes or not texts)):
        flags, choice = _predicting(prose, classes, is_sole=is_sole)
        yield flags, f"classify{choice}"
    if task == "regression" or (task is None and not chats and scores):
        flags, choice = _predicting(prose, scores, is_sole=is_sole)
        yield f"{flags} --task regression", f"predict a number{choice}"
    if task not in (None, "lm"):
        return
    if chats:
        yield from _chat_offers({path: fields[path] for path in chats}, answers)
    elif len(texts) == 1:
        yield f"{Columns(texts[0]).templates()} --task lm", "use the text alone"
    else:
        prompt = _prompt([path for path in texts if path not in answers])
        yield Columns(prompt, answer=only(answers)).templates(), "generate answers"
        if not (answers or classes) or task == "lm":
            yield f"{Columns(only(prose, ['text'])).templates()} --task lm", "use a text alone"


def _chat_offers(chats: _Fields, answers: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the offers for fields with messages, which may be whole chats, or only their prompts or their replies.

    ``answers`` lists the fields of plain text whose names mark them as answers.
    """
    whole, prompts, replies = list[str](), list[str](), list[str]()
    for path, values in chats.items():
        turns = [are_replies(value) for value in values if has_roles(value)]
        if any(any(is_reply[1:]) for is_reply in turns):
            whole.append(path)
        if sum(is_reply[-1] for is_reply in turns) <= len(turns) / 2:
            prompts.append(path)
        elif path not in whole:
            replies.append(path)
    if whole:
        yield f"{Columns(only(whole)).templates()} --task lm", "use the chats"
    if prompts or not whole:
        yield Columns(only(prompts), answer=only([*answers, *replies])).templates(), "generate answers"


def _predicting(texts: Sequence[str], labels: Sequence[str], *, is_sole: bool) -> tuple[str, str]:
    """Return the options that predict a label from a text, and a remark on the choices left to the user.

    `is_sole` says that the data has only one possible target.
    """
    label = label_among(labels)
    if not (is_sole or _is_named(label, _LABEL_NAMES)):
        label = PLACEHOLDER
    by_name = {normalize(path): path for path in texts}
    pairs = [(by_name[first], by_name[second]) for first, second in names.PAIRS if {first, second} <= by_name.keys()]
    text, pair = pairs[0] if len(pairs) == 1 else (only(texts, ["text"]), None)
    choices = []
    if label == PLACEHOLDER and labels:
        choices.append(f"the label could be {' or '.join(f'{{{path}}}' for path in labels)}")
    if len(texts) > 1 and not pair:
        choices.append("--pair adds a second text")
    return Columns(text, pair, label).templates(), f" ({'; '.join(choices)})" if choices else ""


def _prompt(texts: Sequence[str]) -> str:
    by_name = {normalize(path): path for path in texts}
    if by_name.keys() - {"title"} == {"context", "question"}:
        return TemplateName(rf"{{{by_name['context']}}}\n\n{{{by_name['question']}}}")
    return only(texts)


def _lists_classes(values: Sequence[Any]) -> bool:
    return kinds.are_short(values) and kinds.list_of_classes(list(map(str, values))) is not None


def _usable_fields(records: Sequence[Record]) -> _Fields:
    fields, fewest = _fields(records), _MIN_SHARE_FILLED * len(spread(records))
    return {path: values for path, values in fields.items() if len(values) >= fewest and _is_usable(path, values)}


def _fields(records: Sequence[Record]) -> _Fields:
    fields: _Fields = {}
    first_spellings: dict[str, str] = {}
    for _, values in spread(records):
        for name, value in values.items():
            if isinstance(name, TemplateName):  # it is no column of the file
                continue
            for written, leaf in _leaves(as_written(name), value, _MAX_DEPTH):
                path = first_spellings.setdefault(normalize(written), written)
                if path in fields or len(fields) < _MAX_FIELDS:
                    fields.setdefault(path, []).append(leaf)
    return fields


def _leaves(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    if is_blank(value) or depth < 0:
        return
    if isinstance(value, dict):
        for key, field in value.items():
            yield from _leaves(f"{path}.{column_name(key)}", field, depth - 1)
    elif isinstance(value, list) and not has_roles(value):
        yield from _leaves(f"{path}[0]", value[0], depth - 1)
    else:
        yield path, value


def _shortened(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= _MAX_CHARACTERS_SHOWN else f"{text[:_MAX_CHARACTERS_SHOWN]}…"


def _is_usable(path: str, values: Sequence[Any]) -> bool:
    """Whether a field may be suggested for training, which ids, dates and names of splits may not.

    The first item of a list can represent the list only if the items are answers, which are alternatives.
    """
    if re.search("[{}`]", path) or ("[0]" in path and not _is_named(path, _ANSWER_NAMES)):
        return False
    name = normalize(path).rpartition(".")[2].removesuffix("[0]")
    return not (is_identifying(name, values) or kinds.are_dates(values) or are_splits(name, values))


def _is_named(path: str, usual_names: Sequence[str]) -> bool:
    return any(part in usual_names for part in re.split(r"[.[]", normalize(path)))


def _could_be_label(path: str, values: Sequence[Any]) -> bool:
    """Whether a field could hold classes. A usual name suffices for short values: a small file may repeat none."""
    return kinds.are_classes(values) or (normalize(path) in names.LABEL_COLUMNS and kinds.are_short(values))
