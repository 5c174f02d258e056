"""Decides which columns of a dataset hold the text, the second text, the label and the answer."""

from collections.abc import Sequence

from wavelet.jobs.data import forms, names
from wavelet.jobs.data.chats import holds_chats
from wavelet.jobs.data.names import Columns, is_identifying
from wavelet.jobs.data.offers import show_and_offer
from wavelet.jobs.data.values import Record, as_number, filled, filled_columns, spread


class _Undecided(ValueError):
    """The column names do not determine which column has a role, such as the text or the label."""


def choose_columns(records: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> Columns:
    """Return the column for each role. If the user has named the text column, no second text is guessed.

    Args:
        records: The rows of the data, each as its location and its values by column.
        present: The names of the columns to choose from.
        asked: The column that the user has named for each role, or None for a role that is left open.
        task: ``"classification"``, ``"regression"`` or ``"lm"``, or None to let the columns decide.

    Raises:
        ValueError: The columns are missing or ambiguous, or the data needs a job file. The message names the remedy.
    """
    forms.check_preferences(records, present, asked)
    sample = spread(records)
    try:
        if unknown := [name for name in asked.names() if name not in present]:
            raise _Undecided(f"no column is named {unknown[0]}")
        chosen = _generating(sample, present, asked, task) or _reading(sample, present, asked, task)
    except _Undecided as error:
        forms.check_not_tokens(records, present)
        if task in (None, "classification") and not asked.names():
            forms.check_plural_labels(records, present)
        hint = "" if task == "lm" else forms.hint_at_several_labels(records, present)
        raise ValueError(f"{error}. {show_and_offer(records, task)}{hint}") from None
    if len(set(chosen.names())) < len(chosen.names()):
        raise ValueError(f"one column has two roles in {chosen.flags()}: give each option its own column")
    if chosen.pair and not (chosen.label or chosen.answer):
        raise ValueError("a pair of texts needs something to predict: give --label or --answer")
    forms.check_not_tokens(records, [chosen.text or ""])
    if forms.has_several_labels(records, chosen.label or ""):
        others = [name for name in _not_identifying(sample, present) if name not in chosen]
        offer = f"Give `{Columns(label=f'{chosen.label}[0]').templates()}` to use the first of each"
        if others and not asked.label:
            offer = f"Another field may be the one to use. {show_and_offer(records, task)}"
        raise ValueError(f"{chosen.label} holds a list of labels. {forms.MULTI_LABEL}. {offer}")
    if isinstance(next(iter(filled(records, chosen.text or "")), None), dict):
        raise ValueError(f"{chosen.text or ''} holds an object. {show_and_offer(records, None)}")
    return chosen


def _generating(sample: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> Columns | None:
    """The columns of a chat, or of prompts and answers; None if the file is something else."""
    if asked.label or task not in (None, "lm"):
        return None
    chats = _among(present, names.CHAT_COLUMNS)
    if "contents" in present and holds_chats(filled(sample, "contents")):  # only Gemini's files keep chats there
        chats.append("contents")
    if not asked.answer:
        if asked.text:
            return asked if asked.text in chats else None
        if ("text" in present) if task == "lm" else _has_classes(present):
            return None
        if chats:
            return asked._replace(text=chats[0])
        if not (_among(present, names.PROMPT_COLUMNS) and _among(present, names.ANSWER_COLUMNS)):
            return None
    answer = asked.answer or _one(present, names.ANSWER_COLUMNS, "answer")
    if asked.text:
        return asked
    others = [name for name in present if name not in (answer, asked.pair)]
    prompts = _among(others, names.PROMPT_COLUMNS) or _among(others, names.CHAT_COLUMNS)
    text = prompts[0] if prompts else _one(others, names.TEXT_COLUMNS, "prompt")
    contexts = [name for name in _among(others, names.CONTEXT_COLUMNS) if name != text]
    return Columns(text, asked.pair or next(iter(contexts), None), None, answer)


def _has_classes(present: Sequence[str]) -> bool:
    """Whether the column names suggest classification. Beside a question and its answer, a category is no label."""
    texts, labels = _among(present, names.TEXT_COLUMNS), _among(present, names.LABEL_COLUMNS)
    sorts_questions = texts == ["question"] and labels == ["category"] and _among(present, names.ANSWER_COLUMNS)
    return bool(texts and labels and not sorts_questions)


def _reading(sample: Sequence[Record], present: Sequence[str], asked: Columns, task: str | None) -> Columns:
    """The columns of texts or pairs, with their labels unless the task is language modelling."""
    text, pair = asked.text, asked.pair
    if not text and not pair and task != "lm":
        text, pair = names.usual_pair([name for name in present if name != asked.label]) or (None, None)
    others = [name for name in present if name != pair]
    text = text or _one(others, names.TEXT_COLUMNS, "text")
    if task == "lm":
        return Columns(text, pair)
    others = [name for name in _not_identifying(sample, present) if name != text]
    if task is None and not asked.label and not others and not _among(present, names.LABEL_COLUMNS):
        return Columns(text, pair)
    has_scores = _among(present, names.SCORE_COLUMNS)
    by_score = has_scores and (task == "regression" or not _among(present, names.LABEL_COLUMNS))
    label = asked.label or _one(present, names.SCORE_COLUMNS if by_score else names.LABEL_COLUMNS, "label")
    if by_score and task is None and not (asked.label or pair):
        _check_only_measurement(sample, text, label, others)
    return Columns(text, pair, label)


def _check_only_measurement(sample: Sequence[Record], text: str, score: str, others: Sequence[str]) -> None:
    """Raise a ValueError if other numeric columns suggest that `score` is metadata and not a regression target.

    A corpus for language modelling often comes with measurements of each text, one of which is named score.
    """
    numbers = {name: set(map(as_number, values)) for name, values in filled_columns(sample, others).items()}
    numbers.pop(score, None)
    if measured := [name for name, values in numbers.items() if len(values) > 1 and None not in values]:
        raise ValueError(
            f"it is not clear whether {score} is to be predicted, or only describes the text as {measured[0]} does. "
            f"Give `{Columns(text, label=score).flags()} --task regression` to predict it, or "
            f"`{Columns(text).flags()} --task lm` to use the text alone"
        )


def _not_identifying(sample: Sequence[Record], present: Sequence[str]) -> list[str]:
    return [name for name, values in filled_columns(sample, present).items() if not is_identifying(name, values)]


def _among(present: Sequence[str], known: Sequence[str]) -> list[str]:
    return [name for name in known if name in present]


def _one(present: Sequence[str], known: Sequence[str], role: str) -> str:
    found = _among(present, known)
    if len(found) == 1 or known[0] in found:
        return found[0]
    if found:
        raise _Undecided(f"the {role} could be {' or '.join(found)}")
    raise _Undecided(f"the names of its columns do not say which is the {role}")
