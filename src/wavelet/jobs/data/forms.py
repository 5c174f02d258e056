"""Recognizes the forms of data that need a job file, and names the example for each."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Any

from wavelet.jobs.data import names
from wavelet.jobs.data.names import Columns, normalize
from wavelet.jobs.data.values import Record, as_number, filled, is_messages

_NUM_SAMPLED = 200


def _needs_job_file(task: str, example: str) -> str:
    return f"{task} needs a job file, such as examples/{example}.py in Wavelet's repository"


TOKEN_CLASSIFICATION = _needs_job_file("Token classification", "token_classification")
MULTI_LABEL = _needs_job_file("Training on several labels for each text", "multi_label")
PREFERENCES = _needs_job_file("Preference tuning", "preferences")
TOOL_CALLS = _needs_job_file("Training on tool calls", "tool_calls")


def check_preferences(records: Sequence[Record], present: Sequence[str], asked: Columns) -> None:
    """Raise a ValueError for pairs of a chosen and a rejected answer, unless the user has said what to train on."""
    if asked.text or asked.answer or not {"chosen", "rejected"} <= set(present):
        return
    chosen = next(iter(filled(records, "chosen")), None)
    prompts = [name for name in (*names.CHAT_COLUMNS, *names.PROMPT_COLUMNS) if name in present]
    has_own_prompt = is_messages(chosen) and len(chosen or ()) > 1
    if prompts and not has_own_prompt:
        contexts = [name for name in names.CONTEXT_COLUMNS if name in present and name != prompts[0]]
        remedy = Columns(prompts[0], next(iter(contexts), None), answer="chosen").flags()
    else:
        remedy = "--text-column chosen --task lm"
    raise ValueError(
        f"it is preference data, with a chosen and a rejected answer. {PREFERENCES}. "
        f"To fine-tune on the chosen answers alone, give `{remedy}`"
    )


def check_lists(records: Sequence[Record], columns: Columns) -> None:
    """Raise a ValueError if the chosen text or label is a list of words or classes, or an object."""
    text, label = (next(iter(filled(records, name)), None) if name else None for name in (columns.text, columns.label))
    if _is_flat_list(text) and (tags := _tags_beside(records, columns.text)):
        raise ValueError(f"{tags} has a label for each word of {columns.text}. {TOKEN_CLASSIFICATION}")
    if _is_flat_list(label):
        raise ValueError(f"{columns.label} holds a list of labels. {MULTI_LABEL}")
    if isinstance(text, dict):
        _check_object(records, columns.text or "")


def check_unrecognized(records: Sequence[Record], present: Sequence[str], asked: Columns) -> None:
    """Raise a ValueError that names the form of a file whose columns could not be chosen, if it is a known one."""
    sample = records[:_NUM_SAMPLED]
    listed = [normalize(name) for name in (asked.label or "").split(",")]
    if len(listed) > 1 and asked.label not in present and set(listed) <= set(present):
        raise ValueError(f"--label-column takes one column. {MULTI_LABEL}")
    for name in present:
        first = next(iter(filled(sample, name)), None)
        if _is_flat_list(first) and (tags := _tags_beside(sample, name)):
            raise ValueError(f"{tags} has a label for each word of {name}. {TOKEN_CLASSIFICATION}")
        if _is_flat_list(first) and name in names.LABEL_COLUMNS:
            raise ValueError(f"{name} holds a list of labels. {MULTI_LABEL}")
        if name == "translation" or len(present) == 1:
            _check_object(sample, name)


def indicator_columns(records: Sequence[Record], present: Sequence[str]) -> list[str]:
    """Return the columns that hold only 0 and 1, as those of a table with a column for each label do."""
    sample = records[:_NUM_SAMPLED]
    columns = {name: filled(sample, name) for name in present}
    return [name for name, values in columns.items() if values and all(as_number(v) in (0, 1) for v in values)]


def _is_flat_list(value: Any) -> bool:
    return isinstance(value, list) and not is_messages(value)


def _tags_beside(records: Sequence[Record], words: str | None) -> str | None:
    """The column that has one item for each item of the column `words`, if any."""
    sample = [values for _, values in records[:_NUM_SAMPLED] if isinstance(values.get(words or ""), list)]
    for name in sample[0] if sample else ():
        pairs = ((values.get(name), values[words or ""]) for values in sample)
        if name != words and all(isinstance(tags, list) and len(tags) == len(items) for tags, items in pairs):
            return name
    return None


def _check_object(records: Sequence[Record], column: str) -> None:
    first = next(iter(filled(records, column)), None)
    if not isinstance(first, dict):
        return
    fields = [f"{column}.{normalize(key)}" for key, value in first.items() if isinstance(value, str)]
    if len(fields) > 1:
        remedy = Columns(fields[0], answer=fields[1]).flags()
    elif fields:
        remedy = f"--text-column {shlex.quote(fields[0])} --task lm"
    else:
        return
    raise ValueError(f"{column} holds an object with {', '.join(fields)}. Name those that you want, as in `{remedy}`")
