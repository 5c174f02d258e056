"""Recognizes data that ``--data`` cannot train on, such as preference pairs, and points to an example job file.

In the checks, ``present`` lists the data's columns, and ``asked`` holds the columns that the user has named as the
text, the second text, the label and the answer.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from wavelet.jobs.data import kinds, names
from wavelet.jobs.data.names import Columns, as_written
from wavelet.jobs.data.values import Record, as_number, filled, filled_columns, is_messages, records_by_column, spread

_NUM_SAMPLED = 200
_PLURAL_LABEL_COLUMNS = ("categories", "classes", "intents", "sentiments")
_NEEDS_JOB_FILE = "{} needs a job file, such as examples/{}.py in Wavelet's repository"

TOKEN_CLASSIFICATION = _NEEDS_JOB_FILE.format("Token classification", "token_classification")
MULTI_LABEL = _NEEDS_JOB_FILE.format("Classification with several labels for each text", "multi_label")
PREFERENCES = _NEEDS_JOB_FILE.format("Comparing such answers", "preferences")
TOKENIZED = _NEEDS_JOB_FILE.format("Data with token ids", "my_job")
TOOL_CALLS = _NEEDS_JOB_FILE.format("Data with tool calls", "tool_calls")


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
        f"To use the chosen answers alone, give `{remedy}`"
    )


def check_not_tokens(records: Sequence[Record], columns: Sequence[str]) -> None:
    """Raise a ValueError if one of the columns that could be the text holds token ids, or words with their tags."""
    sample = records_by_column(records[:_NUM_SAMPLED])
    for name in columns:
        if name == "input_ids":
            raise ValueError(f"it is already tokenized, and the command reads only text. {TOKENIZED}")
        if _is_flat_list(next(iter(filled(sample[name], name)), None)) and (tags := _tags_beside(sample[name], name)):
            raise ValueError(f"{tags} has a label for each word of {name}. {TOKEN_CLASSIFICATION}")


def check_plural_labels(records: Sequence[Record], present: Sequence[str]) -> None:
    """Raise a ValueError if texts without a label have lists in a column such as ``intents``."""
    for name in _PLURAL_LABEL_COLUMNS if set(present) & set(names.TEXT_COLUMNS) else ():
        if has_several_labels(records, name):
            raise ValueError(
                f"{name} holds several labels for a text. {MULTI_LABEL}. To use another field, give --label"
            )


def has_several_labels(records: Sequence[Record], column: str) -> bool:
    """Whether a column has a list of several values in any row."""
    return any(_is_flat_list(value) and len(value) > 1 for value in filled(records, column))


def check_not_parallel(lines_by_file: Mapping[Path, Sequence[Record]]) -> None:
    """Raise a ValueError if one text file seems to have the label for each line of another."""
    labels = {file: len(lines) for file, lines in lines_by_file.items() if _are_labels(file, lines)}
    texts = {len(lines): file for file, lines in lines_by_file.items() if file not in labels}
    for file, num_lines in labels.items():
        if num_lines in texts:
            raise ValueError(
                f"{file} seems to have a label for each line of {texts[num_lines]}, and the command does not read "
                "parallel files: join them into one table with the columns text and label, or give `--task lm` to "
                "take all lines as texts"
            )


def _are_labels(file: Path, lines: Sequence[Record]) -> bool:
    values = [str(line).strip() for line in filled(spread(lines), "text")]
    if "label" in file.name.lower():
        return kinds.are_short(values)
    return len(set(values)) < len(values) and kinds.are_classes(values) and not kinds.is_prose(values)


def hint_at_several_labels(records: Sequence[Record], present: Sequence[str]) -> str:
    """Return a hint for an error message if several columns hold only 0 and 1, as in multi-label data."""
    sample = filled_columns(records[:_NUM_SAMPLED], present)
    flags = [name for name, values in sample.items() if set(map(as_number, values)) in ({0}, {1}, {0, 1})]
    listed = ", ".join(map(as_written, flags))
    return f". The columns {listed} look like one label each. {MULTI_LABEL}" if len(flags) > 1 else ""


def _is_flat_list(value: Any) -> bool:
    return isinstance(value, list) and not is_messages(value)


def _tags_beside(records: Sequence[Record], words: str | None) -> str | None:
    """The column that has one item for each item of the column `words`, if any."""
    sample = [values for _, values in records if isinstance(values.get(words or ""), list)]
    for name in sample[0] if sample else ():
        pairs = ((values.get(name), values[words or ""]) for values in sample)
        if name != words and all(isinstance(tags, list) and len(tags) == len(items) for tags, items in pairs):
            return name
    return None
