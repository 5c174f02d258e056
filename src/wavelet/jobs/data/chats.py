"""Reads a list of chat messages, in the forms of OpenAI, ShareGPT, Gemini, Bedrock, Cohere and ms-swift."""

import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from wavelet.jobs.data import forms
from wavelet.jobs.data.names import normalize
from wavelet.jobs.data.values import is_blank, is_messages, spread

_WRITTEN_CHAT = re.compile(r"""\s*\[\s*\{\s*["'](role|from|human|system|content|value|parts)["']\s*:""")
_ASKING_ROLES = ("system", "developer", "user")
_ROLES = (*_ASKING_ROLES, "assistant", "tool")
_SYNONYMS = {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant", "chatbot": "assistant"}
_TOOL_ROLES = ("function_call", "function", "observation", "tool_call", "tool_response", "ipython")
_TOOL_PARTS = ("tool_use", "tool_result", "toolUse", "toolResult", "functionCall", "functionResponse")
_CONTENT_FIELDS = ("content", "value", "parts")
_SWITCHES = ("weight", "loss")
"""With 0 or false, these fields keep the loss from covering a message."""
_TURN_FIELDS = ("system", "human", "assistant")
"""ms-swift writes a prompt and its answer as one object with these fields."""


class Message(NamedTuple):
    """One turn of a conversation. The loss covers the turns that are answers."""

    role: str
    content: str
    is_answer: bool = False


Chat = list[Message]


class NullMessage(ValueError):
    """A message is null, or its role or its text is. That makes its row incomplete, and not the file malformed."""


def read_messages(value: Any, place: str, *, answers: bool = True, reasoning: str | None = None) -> Chat:
    """Read one or a list of messages with ``role`` and ``content``, or with ShareGPT's ``from`` and ``value``.

    Args:
        place: The location of the row for error messages, such as ``line 3``.
        answers: Whether the loss covers the assistant's messages, except those whose ``weight`` or ``loss`` is 0.
        reasoning: The field whose text goes before a message's content.

    Raises:
        NullMessage: A message, its role or its text is null. An assistant's null content is an empty answer instead.
        ValueError: A message is not plain text.
    """
    messages = [value] if isinstance(value, dict) else value
    if isinstance(messages, list) and None in messages:
        raise NullMessage(place)
    if not isinstance(messages, list) or not messages or not all(isinstance(message, dict) for message in messages):
        raise ValueError(f'{place} has no list of messages: write each as {{"role": "user", "content": "..."}}')
    chat = []
    for number, message in enumerate(_single_messages(messages), 1):
        role, content = _role_and_content(message, f"message {number} of {place}")
        if reasoning and content.strip():
            fields = {normalize(name): field for name, field in message.items()}
            content = with_reasoning(content, fields.get(reasoning))
        is_switched_off = any(message.get(name) == 0 for name in _SWITCHES)
        chat.append(Message(role, content, answers and role == "assistant" and not is_switched_off))
    return chat


def read_system_prompt(value: list[Any] | dict[str, Any], place: str) -> str:
    """Read a system prompt that is written as a message, or as the parts of one."""
    message = value if isinstance(value, dict) else {"content": value}
    return _role_and_content({**message, "role": "system"}, f"the system prompt of {place}")[1]


def holds_chats(values: Sequence[Any]) -> bool:
    """Whether most of a column's values are lists of messages, or strings that begin like such a list."""
    sample = spread(values)
    num_chats = sum(
        is_messages(value) or bool(isinstance(value, str) and _WRITTEN_CHAT.match(value)) for value in sample
    )
    return num_chats > len(sample) / 2


def with_reasoning(answer: str, reasoning: Any) -> str:
    """Put any reasoning before an answer, between the tags that Qwen3, SmolLM3 and DeepSeek-R1 use."""
    return answer if is_blank(reasoning) else f"<think>\n{str(reasoning).strip()}\n</think>\n\n{answer}"


def has_answer(chat: Chat) -> bool:
    """Whether the chat has an answer, with something before it."""
    return any(message.is_answer and message.content.strip() for message in chat[1:])


def are_replies(messages: Sequence[Any]) -> list[bool]:
    """Return for each unread message whether it comes from someone other than the user and the system."""
    return [isinstance(message, dict) and _role_of(message) not in _ASKING_ROLES for message in messages]


def other_fields(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of these messages that `read_messages` does not read by itself."""
    for message in value if isinstance(value, list) else [value]:
        for name, field in message.items() if isinstance(message, dict) else ():
            known = _TURN_FIELDS if _is_whole_turn(message) else ("role", "from", *_CONTENT_FIELDS)
            if not (name in known or (name in _SWITCHES and field in (0, 1))):
                yield normalize(name), field


def _is_whole_turn(message: dict[str, Any]) -> bool:
    return "human" in message and "role" not in message and "from" not in message


def _single_messages(messages: Sequence[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for message in messages:
        if _is_whole_turn(message):
            yield from (
                {**message, "role": role, "content": message[role]} for role in _TURN_FIELDS if message.get(role)
            )
        else:
            yield message


def _role_of(message: dict[str, Any]) -> Any:
    role = message.get("role") or message.get("from")
    return _SYNONYMS.get(normalize(role), normalize(role)) if isinstance(role, str) else role


def _role_and_content(message: dict[str, Any], place: str) -> tuple[str, str]:
    role = _role_of(message)
    content = next((message[name] for name in _CONTENT_FIELDS if name in message), None)
    if message.get("tool_calls") or message.get("function_call") or role in _TOOL_ROLES:
        raise ValueError(f"{place} calls a tool. {forms.TOOL_CALLS}")
    if isinstance(content, list):
        content = _joined_parts(content, place)
    has_null_content = content is None and ("content" in message or "value" in message)
    if has_null_content and role == "assistant":
        content = ""
    has_null_role = role is None and ("role" in message or "from" in message)
    if has_null_role or (_is_null(content) and not message.keys().isdisjoint(_CONTENT_FIELDS)):
        raise NullMessage(place)
    if not isinstance(role, str) or not isinstance(content, str):
        raise ValueError(f"{place} needs a role and a text as its content: add what it lacks")
    if role not in _ROLES:  # a misspelt assistant would be left out of the loss
        raise ValueError(f"{place} has the role {role!r}: use system, user or assistant")
    return role, content


def _is_null(value: Any) -> bool:
    """Whether a value is missing. An empty string is a text."""
    return is_blank(value) and not isinstance(value, str)


def _joined_parts(parts: list[Any], place: str) -> str:
    if None in parts:
        raise NullMessage(place)
    for part in parts:
        kind = _kind_of(part)
        if kind in _TOOL_PARTS:
            raise ValueError(f"{place} calls a tool. {forms.TOOL_CALLS}")
        if kind != "text":
            raise ValueError(f"{place} has a part of the type {kind!r}: keep only its text, or write a job file")
        if "text" in part and all(field is None for name, field in part.items() if name != "type"):
            raise NullMessage(place)
        if part.get("text") is None:
            raise ValueError(f'{place} has a part without a text: put it under the key "text", or delete the part')
    return "".join(str(part["text"]) for part in parts)


def _kind_of(part: Any) -> Any:
    """Return the type of a content part. Gemini and Bedrock have no ``type`` field, and name a part by its key."""
    if not isinstance(part, dict):
        return None
    keys = [key for key, value in part.items() if key != "text" and value is not None]  # Parquet fills in the others
    return part.get("type") or next(iter(keys), "text")
