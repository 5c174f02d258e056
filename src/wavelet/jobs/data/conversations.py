"""Turns records into chats, each from its system prompt, earlier turns, prompt, choices, reasoning and answer."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from wavelet.jobs.data import missing, names, unused
from wavelet.jobs.data.chats import (
    Chat,
    Message,
    NullMessage,
    has_answer,
    read_messages,
    read_system_prompt,
    with_reasoning,
)
from wavelet.jobs.data.choices import Question, has_choices, read_questions
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.labels import name_classes
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.offers import show_and_offer
from wavelet.jobs.data.rows import RowSelection
from wavelet.jobs.data.values import (
    Record,
    check_characters,
    filled,
    is_blank,
    is_messages,
    parsed_cell,
    string_at,
    strings_in,
)


class Companions(NamedTuple):
    """The names of the columns that a conversation uses besides its prompt and its answer.

    `reasoning` may name a key inside each message instead of a column.
    """

    system: str | None = None
    history: str | None = None
    choices: str | None = None
    reasoning: str | None = None


def chat_examples(
    rows: RowSelection,
    present: Sequence[str],
    columns: Columns,
    class_names: Mapping[str, Sequence[str]],
    request: DataRequest,
) -> Examples:
    """Return the chats in the rows, and leave out the incomplete ones. Companions are sought among ``present``."""
    companions = _find_companions(rows.records, present, columns, request.reasoning)
    companions = companions._replace(system=request.system or companions.system)
    holders = [name for name in (columns.text, columns.answer, companions.history) if name]
    switches = ["loss"] if "loss" in request.ignored and _remove_field(rows.records, holders, "loss") else []
    chats = _read_conversations(rows.records, columns, companions, class_names=class_names)
    if columns.answer and not (request.like or companions.choices):
        missing.check_answers(rows.records, columns.answer, request.source)

    fields = unused.message_fields(rows.records, holders)
    if request.reasoning and not request.like and request.reasoning not in (*present, *fields):
        raise ValueError(f"no column or message field is named {request.reasoning}: correct --reasoning-column")
    fields.pop(request.reasoning or "", None)
    unused.check_fields({name: values for name, values in fields.items() if name not in request.ignored})

    chat_of = dict(zip(map(id, rows.records), chats, strict=True))
    rows.leave_out(lambda record: not chat_of[id(record)], "a null message")
    if not (columns.answer or any(message.is_answer for chat in chats for message in chat)):
        raise ValueError(f"its chats have no answer from the assistant. {show_and_offer(rows.records, 'lm')}")
    rows.leave_out(lambda record: not has_answer(chat_of[id(record)]), "no answer from the assistant")
    chats = [chat for chat in chats if has_answer(chat)]
    prompts = [next(chat[i].content for i in range(len(chat)) if chat[i + 1].is_answer) for chat in chats]
    found = {role: name for role, name in companions._asdict().items() if name}
    return Examples(prompts, None, chats=chats, companions=found, ignored=(*fields, *switches))


def _remove_field(records: Sequence[Record], columns: Sequence[str], name: str) -> bool:
    """Remove a field from the messages in these columns, and return whether any had it."""
    chats = (chat for column in columns for chat in filled(records, column) if is_messages(chat))
    messages = [message for chat in chats for message in chat if isinstance(message, dict) and name in message]
    for message in messages:
        del message[name]
    return bool(messages)


def _find_companions(
    records: Sequence[Record], present: Sequence[str], columns: Columns, reasoning: str | None
) -> Companions:
    """Find the columns of the system prompt, the history and the choices, among those without another role.

    Args:
        present: The names of the data's columns, without the ignored ones.
        columns: The columns that were chosen for the prompt (``text``), its context (``pair``) and the ``answer``.
        reasoning: The column or message field that ``--reasoning-column`` names.
    """

    def first_of(known: Sequence[str]) -> str | None:
        return next((name for name in known if name in present and name not in columns and name != reasoning), None)

    choices = None
    if columns.answer and not any(map(is_messages, filled(records, columns.text or ""))):
        candidates = [name for name in (columns.pair, first_of(names.CHOICE_COLUMNS)) if name]
        choices = next((name for name in candidates if any(map(has_choices, filled(records, name)))), None)
    return Companions(first_of(names.SYSTEM_COLUMNS), first_of(names.HISTORY_COLUMNS), choices, reasoning)


def _read_conversations(
    records: Sequence[Record], columns: Columns, companions: Companions, *, class_names: Mapping[str, Sequence[str]]
) -> list[Chat]:
    """Return a conversation for each record, which is empty if the record has a null message.

    `class_names` maps each column of class ids to its class names.

    Raises:
        ValueError: A record's messages, choices, history, system prompt or answer are malformed.
    """
    questions: Sequence[Question | None] = [None] * len(records)
    if companions.choices and columns.answer:
        is_index = columns.answer in class_names
        questions = read_questions(records, companions.choices, columns.answer, counts_from_zero=is_index)
    elif columns.answer and columns.answer in class_names:
        answers = name_classes(records, strings_in(records, columns.answer), class_names[columns.answer])
        questions = [Question("", answer) for answer in answers]
    chats = []
    for record, question in zip(records, questions, strict=True):
        try:
            chats.append(_conversation(record, columns, companions, question))
        except NullMessage:
            chats.append([])
    return chats


def _conversation(record: Record, columns: Columns, companions: Companions, question: Question | None) -> Chat:
    chat = _prompt(record, columns, companions, question)
    chat += _answer(record, columns.answer, companions.reasoning, question)
    if companions.reasoning and chat[-1].is_answer and chat[-1].content.strip():
        content = with_reasoning(chat[-1].content, record[1].get(companions.reasoning))
        chat[-1] = chat[-1]._replace(content=content)
    chat = _with_system_and_history(chat, record, companions)
    if has_answer(chat):  # Otherwise it will be left out.
        check_characters("".join(message.content for message in chat), record[0])
    return chat


def _prompt(record: Record, columns: Columns, companions: Companions, question: Question | None) -> Chat:
    place, values = record
    assert columns.text is not None
    if columns.answer is None or isinstance(values[columns.text], list):
        if columns.pair:
            raise ValueError(f"{place} has messages, to which {columns.pair!r} cannot be added: put it into a message")
        # Without an answer column, the loss covers the assistant's messages in this column.
        return read_messages(values[columns.text], place, answers=not columns.answer, reasoning=companions.reasoning)
    parts = [string_at(record, columns.text)]
    if columns.pair and columns.pair != companions.choices and not is_blank(values.get(columns.pair)):
        parts.append(string_at(record, columns.pair))
    if question and question.choices:
        parts.append(question.choices)
    return [Message("user", "\n\n".join(parts))]


def _answer(record: Record, column: str | None, reasoning: str | None, question: Question | None) -> Chat:
    if column is None:
        return []
    place, value = record[0], record[1][column]
    is_one_message = isinstance(value, dict) and ("role" in value or "from" in value)
    if is_one_message or is_messages(value):
        return read_messages(value, place, reasoning=reasoning)
    return [Message("assistant", question.answer if question else string_at(record, column), is_answer=True)]


def _with_system_and_history(chat: Chat, record: Record, companions: Companions) -> Chat:
    """Put the system prompt and the earlier turns before a chat's own turns."""
    place, values = record
    own_system = chat[:1] if chat[0].role == "system" else []
    system, earlier = own_system, []
    if companions.history and not is_blank(values.get(companions.history)):
        earlier = _earlier_turns(values[companions.history], place, companions)
    if companions.system and not is_blank(values.get(companions.system)):
        value = values[companions.system]
        is_text = not isinstance(value, list | dict)
        system = [
            Message("system", string_at(record, companions.system) if is_text else read_system_prompt(value, place))
        ]
        if own_system and own_system[0].content.strip() != system[0].content.strip():
            raise ValueError(
                f"{place} has a system message, and another in {companions.system!r}. "
                f"Give `{names.ignoring(companions.system)}` to use the message"
            )
    return [*(own_system or system), *earlier, *chat[len(own_system) :]]


def _earlier_turns(history: Any, place: str, companions: Companions) -> Chat:
    """Read messages, or LLaMA-Factory's ``[["prompt", "answer"], ...]``. The loss does not cover these turns."""
    history = parsed_cell(history)
    if is_messages(history):
        return read_messages(history, place, answers=False, reasoning=companions.reasoning)
    if isinstance(history, list) and any(turn is None or (isinstance(turn, list) and None in turn) for turn in history):
        raise NullMessage(place)
    if isinstance(history, list) and all(map(_is_pair_of_texts, history)):
        return [Message(role, text) for pair in history for role, text in zip(("user", "assistant"), pair, strict=True)]
    raise ValueError(
        f"{place} has neither messages nor pairs of a prompt and an answer in {companions.history!r}. "
        f"Write them as such in a JSON file, or give `{names.ignoring(companions.history or '')}` to leave them out"
    )


def _is_pair_of_texts(turn: Any) -> bool:
    return isinstance(turn, list) and len(turn) == 2 and all(isinstance(text, str) for text in turn)
