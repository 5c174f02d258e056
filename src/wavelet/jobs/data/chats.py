"""Reads a list of chat messages, in OpenAI's or ShareGPT's form."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from wavelet.jobs.data import forms
from wavelet.jobs.data.names import normalize
from wavelet.jobs.data.values import is_blank

_ROLES = ("system", "developer", "user", "assistant", "tool")
_SYNONYMS = {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}
_TOOL_ROLES = ("function_call", "function", "observation", "tool_call", "tool_response", "ipython")
_FIELDS = ("role", "from", "content", "value")


class Message(NamedTuple):
    """One turn of a conversation. The loss covers the turns that are answers."""

    role: str
    content: str
    is_answer: bool = False


Chat = list[Message]


def read_messages(value: Any, place: str, *, answers: bool = True, reasoning: str | None = None) -> Chat:
    """Read one or a list of messages with ``role`` and ``content``, or with ShareGPT's ``from`` and ``value``.

    Args:
        answers: whether the assistant's messages are answers. One with ``"weight": 0`` never is.
        reasoning: the field whose text goes before a message's content.

    Raises:
        ValueError: a message is not plain text.
    """
    messages = [value] if isinstance(value, dict) else value
    if not isinstance(messages, list) or not messages or not all(isinstance(message, dict) for message in messages):
        raise ValueError(f'{place} has no list of messages: write each as {{"role": "user", "content": "..."}}')
    chat = []
    for number, message in enumerate(messages, 1):
        role, content = _role_and_content(message, f"message {number} of {place}")
        if reasoning and content.strip():
            fields = {normalize(name): field for name, field in message.items()}
            content = with_reasoning(content, fields.get(reasoning))
        chat.append(Message(role, content, answers and role == "assistant" and message.get("weight") != 0))
    return chat


def with_reasoning(answer: str, reasoning: Any) -> str:
    """Put any reasoning before an answer, between the tags that Qwen3, SmolLM3 and DeepSeek-R1 use."""
    return answer if is_blank(reasoning) else f"<think>\n{str(reasoning).strip()}\n</think>\n\n{answer}"


def has_answer(chat: Chat) -> bool:
    """Whether the chat has an answer, with something before it."""
    return any(message.is_answer and message.content.strip() for message in chat[1:])


def other_fields(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of these messages that `read_messages` does not read by itself."""
    for message in value if isinstance(value, list) else [value]:
        for name, field in message.items() if isinstance(message, dict) else ():
            is_read = name in _FIELDS or (name == "weight" and field in (0, 1))
            if not is_read:
                yield normalize(name), field


def _role_and_content(message: dict[str, Any], place: str) -> tuple[str, str]:
    role, content = message.get("role") or message.get("from"), message.get("content", message.get("value"))
    if isinstance(role, str):
        role = _SYNONYMS.get(normalize(role), normalize(role))
    if message.get("tool_calls") or message.get("function_call") or role in _TOOL_ROLES:
        raise ValueError(f"{place} calls a tool. {forms.TOOL_CALLS}")
    if isinstance(content, list):
        content = _joined_parts(content, place)
    has_null_content = content is None and ("content" in message or "value" in message)
    if has_null_content and role == "assistant":
        content = ""
    if not isinstance(role, str) or not isinstance(content, str):
        raise ValueError(f"{place} needs a role and a text as its content: add what it lacks")
    if role not in _ROLES:  # a misspelt assistant would be left out of the loss
        raise ValueError(f"{place} has the role {role!r}: use system, user or assistant")
    return role, content


def _joined_parts(parts: list[Any], place: str) -> str:
    for part in parts:
        kind = part.get("type") if isinstance(part, dict) else None
        if kind in ("tool_use", "tool_result"):
            raise ValueError(f"{place} calls a tool. {forms.TOOL_CALLS}")
        if kind != "text":
            raise ValueError(f"{place} has a part of the type {kind!r}: keep only its text, or write a job file")
        if part.get("text") is None:
            raise ValueError(f'{place} has a part without a text: put it under the key "text", or delete the part')
    return "".join(str(part["text"]) for part in parts)
