"""Decides which columns to train on, and stops where that would leave out a longer text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from wavelet.jobs.data import names
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.records import Record

_TARGETS = "--label-column for a class or score, or --answer-column for a text to generate"


def choose_columns(records: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> Columns:
    """Fill in the roles that `asked` leaves open. A text column that is asked for is never paired with another.

    Raises:
        ValueError: the columns are missing or ambiguous. The message names the options that decide.
    """
    for role, name in asked._asdict().items():
        if name and name not in present:
            raise _undecided(present, f"none is named {name}", f"choose one with --{role}-column")
    chosen = _generating(present, asked, task) or _reading(present, asked, task)
    if len(set(chosen.names())) < len(chosen.names()):
        raise ValueError(f"one column has two roles in {chosen.flags()}: give each option its own column")
    if chosen.pair and not (chosen.label or chosen.answer):
        raise ValueError(f"a pair of texts needs something to predict: give {_TARGETS}")
    if not asked.text:
        _check_ignored(records, present, chosen)
    return chosen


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
    prompts = _among(others, names.PROMPT_COLUMNS)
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
    return ValueError(f"its columns are {', '.join(present)}, and {problem}: {remedy}")


def _check_ignored(records: Sequence[Record], present: Sequence[str], chosen: Columns) -> None:
    ignored = [name for name in present if name not in chosen]
    if not ignored:
        return
    inputs = [name for name in (chosen.text, chosen.pair) if name]
    used = sum(len(_text(values.get(name))) for _, values in records for name in inputs)
    lengths = dict.fromkeys(ignored, 0)
    for _, values in records:
        parts = [_text(values.get(name)) for name in (chosen.text, chosen.answer) if name]
        for name in ignored:
            text = _text(values.get(name))
            is_prose = " " in text or not text.isascii()  # unlike identifiers and addresses
            is_copy = chosen.answer and all(part in text for part in parts)  # as Alpaca's ready-made "text" is
            lengths[name] += len(text) if is_prose and not is_copy else 0
    longest = max(ignored, key=lengths.__getitem__)
    if lengths[longest] <= used:
        return
    if chosen.label or chosen.answer:
        task, both = "", None if chosen.pair else chosen._replace(pair=longest)
    else:
        task, both = " --task lm", None if chosen.text in names.CHAT_COLUMNS else chosen._replace(answer=longest)
    raise ValueError(
        f"the column {longest} would be ignored, but it holds longer text than {' and '.join(inputs)}. Give "
        + (f"`{both.flags()}` to train on both, " if both else "")
        + f"`{chosen._replace(text=longest).flags()}{task}` to use it in place of {chosen.text}, "
        f"or `{chosen.flags()}{task}` to ignore it"
    )


def _text(value: Any) -> str:
    if isinstance(value, list | dict):
        return " ".join(filter(None, map(_text, value.values() if isinstance(value, dict) else value)))
    return value.strip() if isinstance(value, str) else ""
