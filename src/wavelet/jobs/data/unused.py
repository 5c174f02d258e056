"""Looks at the columns and message fields that are not used, since some could change what an example means.

Only a column that is known to be part of an example is an error, and an unknown one that could matter gets a warning.
Once the user has named the text column, the others count as ignored on purpose, except for choices and verdicts.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import date, time, timedelta
from typing import Any

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import forms, kinds, names
from wavelet.jobs.data.chats import holds_chats, other_fields
from wavelet.jobs.data.choices import has_choices
from wavelet.jobs.data.examples import DataRequest
from wavelet.jobs.data.image_files import are_image_names
from wavelet.jobs.data.names import BOOKKEEPING, Columns, are_identifiers, as_written, ignoring
from wavelet.jobs.data.offers import offer_texts, show_and_offer
from wavelet.jobs.data.templates import paths_in
from wavelet.jobs.data.values import (
    UNREAD,
    Record,
    as_number,
    filled,
    filled_columns,
    is_blank,
    records_by_column,
    spelling,
    spread,
    text_in,
    warn_of_data,
)

_GROUPS = ("category", "subject", "topic", "domain", "task", "type", "level", "difficulty")
"""Columns that only categorize prompts. In classification they can matter, as the topic of a stance does."""
_ASPECTS = ("aspect", "target", "term", "entity", "span")
"""Columns that quote the part of a text that its class is about."""
_VERDICTS = ("label", "correct", "is_correct", "weight")
"""Columns in which 0 marks an answer that must not be learnt."""
_MAX_NOTE_LENGTH = 40  # characters: enough for a date or a name, and little for a sentence
_PARTS = frozenset(
    (*names.TEXT_COLUMNS, *names.PROMPT_COLUMNS, *names.CONTEXT_COLUMNS, *names.ANSWER_COLUMNS, *_ASPECTS)
).union(names.REASONING_COLUMNS, *names.PAIRS)
"""The usual names for the parts of an example."""


def check_columns(
    records: Sequence[Record], unused: Sequence[str], chosen: Columns, request: DataRequest, *, generates: bool
) -> None:
    """Raise a ValueError if an `unused` column is part of the examples, with the options that use or ignore it.

    Args:
        chosen: The columns that are used as the text, the second text, the label and the answer.
        generates: Whether the model learns to write answers.
    """
    having = records_by_column(records)
    values = {name: [value for value in filled(having[name], name) if value not in ("[]", "{}")] for name in unused}
    unused = [name for name in unused if values[name]]
    known = {name for name in unused if _is_known_to_matter(name, values[name], generates)}
    others = [] if request.asked.text or request.like else [name for name in unused if name not in known]
    others = [name for name in others if not _is_harmless(records, name, values[name], chosen, generates)]
    doubtful = [name for name in others if not _is_copy(having[name], name, chosen)]
    parts = [name for name in unused if name in known and not _is_copy(having[name], name, chosen)]
    parts += [name for name in doubtful if name in _PARTS]
    if parts:
        raise ValueError(_explain(records, parts, chosen, generates))
    if doubtful:
        warn_of_data(
            f"{request.source}: the model does not read {', '.join(map(as_written, doubtful))}. To use a column, name "
            f"it in a template such as --text, --prompt or --pair. `{ignoring(*doubtful)}` accepts that."
        )


def check_recorded_numbers(records: Sequence[Record], unused: Sequence[str], chosen: Columns) -> None:
    """Raise a ValueError if a column that a model knows only by its number has no texts here, and an unused one has."""

    def holds_texts(values: Sequence[Any]) -> bool:
        return kinds.are_texts(values) and not are_identifiers(values)

    read = [path for column in (chosen.text, chosen.pair) if column for path in paths_in(column)]
    misplaced = [path for path in read if path.isdecimal() and not holds_texts(filled(spread(records), path))]
    if misplaced and any(map(holds_texts, filled_columns(spread(records), unused).values())):
        offer = offer_texts(records, needs_pair=bool(chosen.pair))
        raise ValueError(f"the model was trained on column {misplaced[0]}, which has no texts in this table. {offer}")


def message_fields(records: Sequence[Record], columns: Collection[str]) -> dict[str, list[Any]]:
    """Return the values of each field that the messages in `columns` have beside their role and content."""
    fields = defaultdict(list)
    for _, values in records:
        for column in columns:
            for name, value in other_fields(values.get(column)):
                fields[name].append(value)
    return dict(fields)


def check_fields(fields: dict[str, list[Any]]) -> None:
    """Raise a ValueError if an unused message field could matter, with the options that use or ignore it."""
    doubtful = []
    for name, values in fields.items():
        given = [value for value in values if not is_blank(value)]
        if given and not (BOOKKEEPING.fullmatch(name) and all(map(_is_note, given))):
            doubtful.append(name)
    if doubtful:
        raise ValueError(_refusal("the message field", doubtful))


def _is_known_to_matter(name: str, values: Sequence[Any], generates: bool) -> bool:
    if name in names.CHOICE_COLUMNS:
        return generates or any(map(has_choices, values))
    if not generates:
        return _is_decision(name, values)
    is_other_input = name in ("chosen", "tools", "functions") or are_image_names(values)
    return is_other_input or _rejecting_value(name, values) is not None


def _is_decision(name: str, values: Sequence[Any]) -> bool:
    """Whether a column says if an annotator has accepted each label, as in Prodigy's files."""
    spellings = set(map(spelling, values))
    return name == "answer" and spellings <= {"accept", "reject", "ignore"} and spellings != {"accept"}


def _rejecting_value(name: str, values: Sequence[Any]) -> str | None:
    """The value with which this column marks some answers as bad, if it is such a column."""
    if name not in _VERDICTS:
        return None
    spellings = set(map(spelling, values))
    return next((bad for bad, good in (("false", "true"), ("0", "1")) if {bad} <= spellings <= {bad, good}), None)


def _is_harmless(records: Sequence[Record], name: str, values: Sequence[Any], chosen: Columns, generates: bool) -> bool:
    is_bookkeeping = BOOKKEEPING.fullmatch(name) or (generates and name in _GROUPS)
    if (is_bookkeeping and all(map(_is_note, values))) or isinstance(values[0], date | time | timedelta | bytes):
        return True
    is_constant = len(values) > 1 and all(row.get(name) in (values[0], UNREAD) for _, row in records)
    if generates and (name in _VERDICTS or name == "split"):
        return is_constant
    is_other_label = name in names.LABEL_COLUMNS or name.startswith(f"{chosen.label!s}_")
    is_measurement = "weight" not in name and all(as_number(value) is not None for value in values)
    if not generates and (is_constant or is_measurement or (is_other_label and all(map(_is_note, values)))):
        return True
    return are_identifiers(values)


def _is_note(value: Any) -> bool:
    """Whether a value is too short to be prose, or is a single word such as an address."""
    text = text_in(value)
    return len(text) <= _MAX_NOTE_LENGTH or (text.isascii() and " " not in text)


def _is_copy(records: Sequence[Record], name: str, chosen: Columns) -> bool:
    """Whether a column only repeats the used ones: as an excerpt, or all at once as Alpaca's ``text`` does."""
    if name in _VERDICTS or (name in _ASPECTS and chosen.label):
        return False
    excerpts: dict[str, str] = {}
    for _, values in records:
        if is_blank(values.get(name)):
            continue
        text = _words(values[name])
        parts = [_words(values.get(column)) for column in (chosen.text, chosen.pair, chosen.answer) if column]
        is_excerpt = bool(text) and as_number(text) is None and text in " ".join(parts)
        is_ready_made = chosen.answer is not None and all(part in text for part in parts)
        if not (is_excerpt or is_ready_made):
            return False
        if chosen.label and excerpts.setdefault(" ".join(parts), text) != text:  # it tells two examples apart
            return False
    return True


def _words(value: Any) -> str:
    return " ".join(text_in(value).split())


def _explain(records: Sequence[Record], doubtful: Sequence[str], chosen: Columns, generates: bool) -> str:
    for name in doubtful:
        if generates and name in _VERDICTS and (bad := _rejecting_value(name, filled(records, name))):
            rest = _ignoring(doubtful, but=name)
            return (
                f"the column {name} is {bad} for some answers, which seems to mark them as bad. Give "
                f"`--drop-rows {_quoted(name)}={bad}{rest}` to use the others, or "
                f"`{ignoring(*doubtful)}` to use all"
            )
    usable = [name for name in doubtful if name in ("chosen", *names.ANSWER_COLUMNS, *names.CHOICE_COLUMNS)]
    uses = [use for name in usable for use in _uses(records, name, doubtful, chosen)]
    could_be_texts = _PARTS.difference(names.REASONING_COLUMNS).issuperset(doubtful) and not uses
    refusal = _refusal("the column", doubtful, uses, f"{show_and_offer(records, None)}. " if could_be_texts else "")
    return f"{refusal}. {forms.TOOL_CALLS}" if {"tools", "functions"} & set(doubtful) else refusal


def _uses(records: Sequence[Record], name: str, doubtful: Sequence[str], chosen: Columns) -> Iterator[str]:
    """Yield suggestions for training with an unused column whose name says what it is for."""
    values, rest = filled(records, name), _ignoring(doubtful, but=name)
    is_chat = holds_chats(filled(records, chosen.text or ""))
    if chosen.label and _is_decision(name, values):
        yield _using_decisions(records, name, chosen, rest)
    elif is_chat and name in ("chosen", *names.ANSWER_COLUMNS) and not chosen.answer:
        yield f"`{chosen._replace(answer=name).flags()}{rest}` to use it as the answer"
    elif chosen.label and name in names.CHOICE_COLUMNS and all(map(has_choices, values)):
        answering = chosen._replace(label=None, answer=chosen.label).flags()
        yield f"`{answering}{rest}` to let a language model pick the choice"


def _using_decisions(records: Sequence[Record], name: str, chosen: Columns, rest: str) -> str:
    """Suggest the options for a column of an annotator's accept and reject decisions.

    If all rows propose the same label, the decision is the class. Otherwise only the accepted labels are right.
    """
    is_one_label = len(set(map(spelling, filled(records, chosen.label or "")))) == 1
    unwanted = set(map(spelling, filled(records, name))) - {"accept", *(["reject"] if is_one_label else [])}
    dropping = "".join(f" --drop-rows {_quoted(name)}={value}" for value in sorted(unwanted))
    if is_one_label:
        return f"`--label-column {_quoted(name)}{dropping}{rest}` to predict the decision"
    return f"`{dropping.strip()}{rest}` to use the accepted labels"


def _refusal(kind: str, doubtful: Sequence[str], uses: Sequence[str] = (), offer: str = "") -> str:
    for name in (name for name in doubtful if name in names.REASONING_COLUMNS):
        options = f"--reasoning-column {_quoted(name)}{_ignoring(doubtful, but=name)}"
        uses = [*uses, f"`{options}` to put the reasoning before each answer"]
    ending, pronoun = ("s", "them") if len(doubtful) > 1 else ("", "it")
    remedies = ", or ".join([*uses, f"`{ignoring(*doubtful)}` to ignore {pronoun}"])
    listed = ", ".join(map(as_written, doubtful))
    return f"{kind}{ending} {listed} would be ignored, but could change what an example means. {offer}Give {remedies}"


def _ignoring(doubtful: Sequence[str], *, but: str) -> str:
    return "".join(f" {ignoring(name)}" for name in doubtful if name != but)


def _quoted(name: str) -> str:
    return quoted(as_written(name))
