"""Decides which columns to train on."""

from __future__ import annotations

from collections.abc import Sequence

from wavelet.jobs.data import forms, names
from wavelet.jobs.data.guessing import guess_columns
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.values import Record

_TARGETS = "--label-column for a class or score, or --answer-column for a text to generate"


class _Undecided(ValueError):
    """The names of the columns do not say which of them has some role."""


def choose_columns(records: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> Columns:
    """Fill in the roles that `asked` leaves open. A text column that is asked for is never paired with another.

    Raises:
        ValueError: the columns are missing or ambiguous, or the data needs a job file. The message names the remedy.
    """
    forms.check_preferences(records, present, asked)
    try:
        for role, name in asked._asdict().items():
            if name and name not in present:
                raise _undecided(present, f"none is named {name}", f"choose one with --{role}-column")
        chosen = _generating(present, asked, task) or _reading(present, asked, task)
    except _Undecided as error:
        forms.check_unrecognized(records, present, asked)
        raise ValueError(f"{error}{_suggestion(records, present, asked, task)}") from None
    if len(set(chosen.names())) < len(chosen.names()):
        raise ValueError(f"one column has two roles in {chosen.flags()}: give each option its own column")
    if chosen.pair and not (chosen.label or chosen.answer):
        raise ValueError(f"a pair of texts needs something to predict: give {_TARGETS}")
    forms.check_lists(records, chosen)
    return chosen


def _suggestion(records: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> str:
    """The sentences that follow a refusal, with the options that the columns' values suggest."""
    flags = _guessed_flags(records, present, asked, task)
    suggestion = f". By their values, `{flags}` may be right" if flags else ""
    indicators = forms.indicator_columns(records, present)
    if len(indicators) > 1 and task != "lm":
        return f"{suggestion}. The columns {', '.join(indicators)} look like one label each. {forms.MULTI_LABEL}"
    return suggestion


def _guessed_flags(records: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> str | None:
    """The options for a guess, unless it contradicts those that were given."""
    guess = guess_columns(records)
    if guess is None or not set(guess.names()) <= set(present):
        return None
    if guess.label and (task == "lm" or asked.answer):
        guess = Columns(guess.text, answer=guess.pair)
    if guess.label:
        return guess.flags()
    wants_labels = asked.label or task not in (None, "lm")
    if wants_labels:
        return None
    return guess.flags() if guess.answer else f"{guess.flags()} --task lm"


def _generating(present: Sequence[str], asked: Columns, task: str | None) -> Columns | None:
    """The columns of a chat, or of prompts and answers; None if the file is something else."""
    if asked.label or task not in (None, "lm"):
        return None
    if not asked.answer:
        if asked.text:
            return asked if asked.text in names.CHAT_COLUMNS else None
        has_classes = _among(present, names.TEXT_COLUMNS) and _among(present, names.LABEL_COLUMNS)
        if ("text" in present) if task == "lm" else has_classes:
            return None
        if chats := _among(present, names.CHAT_COLUMNS):
            return asked._replace(text=chats[0])
        if not (_among(present, names.PROMPT_COLUMNS) and _among(present, names.ANSWER_COLUMNS)):
            return None
    answer = asked.answer or _one(present, names.ANSWER_COLUMNS, "choose one with --answer-column")
    if asked.text:
        return asked
    others = [name for name in present if name not in (answer, asked.pair)]
    prompts = _among(others, names.PROMPT_COLUMNS) or _among(others, names.CHAT_COLUMNS)
    text = prompts[0] if prompts else _one(others, names.TEXT_COLUMNS, "choose the prompt with --text-column")
    contexts = [name for name in _among(others, names.CONTEXT_COLUMNS) if name != text]
    return Columns(text, asked.pair or next(iter(contexts), None), None, answer)


def _reading(present: Sequence[str], asked: Columns, task: str | None) -> Columns:
    """The columns of texts or pairs, with their labels unless the task is language modelling."""
    text, pair = asked.text, asked.pair
    if not text and not pair and task != "lm":
        pairs = (each for each in names.PAIRS if set(each) <= set(present) - {asked.label})
        text, pair = next((each for each in pairs if "text" in each or "text" not in present), (None, None))
    others = [name for name in present if name != pair]
    text = text or _one(others, names.TEXT_COLUMNS, f"choose the text with --text-column, and give {_TARGETS}")
    if task == "lm" or (task is None and not asked.label and len(present) == 1):
        return Columns(text, pair)
    has_scores = _among(present, names.SCORE_COLUMNS)
    by_score = has_scores and (task == "regression" or not _among(present, names.LABEL_COLUMNS))
    remedy = "choose one with --label-column"
    if task is None:
        remedy = f"give {_TARGETS}" + ("" if pair else f", or --task lm to train on the column {text} alone")
    label = asked.label or _one(present, names.SCORE_COLUMNS if by_score else names.LABEL_COLUMNS, remedy)
    return Columns(text, pair, label)


def _among(present: Sequence[str], known: Sequence[str]) -> list[str]:
    return [name for name in known if name in present]


def _one(present: Sequence[str], known: Sequence[str], remedy: str) -> str:
    found = _among(present, known)
    if len(found) == 1 or known[0] in found:
        return found[0]
    problem = f"it could be {' or '.join(found)}" if found else f"none is named {' or '.join(known)}"
    raise _undecided(present, problem, remedy)


def _undecided(present: Sequence[str], problem: str, remedy: str) -> ValueError:
    return _Undecided(f"its columns are {', '.join(present)}, and {problem}: {remedy}")
