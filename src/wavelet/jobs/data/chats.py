"""Turns chat messages, and prompts with their answers, into one form of conversation."""

from __future__ import annotations

from typing import Any, NamedTuple

from wavelet.jobs.data.names import normalize

_ROLES = ("system", "developer", "user", "assistant", "tool")
_SYNONYMS = {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}


class Message(NamedTuple):
    """One turn of a conversation. The loss covers the turns that are answers."""

    role: str
    content: str
    is_answer: bool = False


Chat = list[Message]


def read_messages(value: Any, place: str, *, answers: bool = True) -> Chat:
    """Read a list of messages with ``role`` and ``content``, or with ShareGPT's ``from`` and ``value``.

    Args:
        answers: whether the assistant's messages are answers. One with ``"weight": 0`` never is.

    Raises:
        ValueError: a message is not plain text.
    """
    if not isinstance(value, list) or not value or not all(isinstance(message, dict) for message in value):
        raise ValueError(f'{place} has no list of messages: write each as {{"role": "user", "content": "..."}}')
    chat = []
    for number, message in enumerate(value, 1):
        role, content = message.get("role") or message.get("from"), message.get("content", message.get("value"))
        if isinstance(content, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in content):
            content = "".join(str(part.get("text", "")) for part in content)
        if message.get("tool_calls") or message.get("function_call"):
            raise ValueError(f"message {number} of {place} calls a tool: train on such chats with a job file")
        if not isinstance(role, str) or not isinstance(content, str):
            raise ValueError(f"message {number} of {place} needs a role and a text as its content: add what it lacks")
        role = _SYNONYMS.get(normalize(role), normalize(role))
        if role not in _ROLES:  # a misspelt assistant would be left out of the loss
            raise ValueError(f"message {number} of {place} has the role {role!r}: use system, user or assistant")
        chat.append(Message(role, content, answers and role == "assistant" and message.get("weight") != 0))
    return chat


def check_chat(chat: Chat, place: str) -> None:
    """Raise a ValueError unless the chat has an answer, with something before it."""
    if not any(message.is_answer and message.content.strip() for message in chat[1:]):
        raise ValueError(f"{place} has no answer from the assistant to train on: add one, or delete the example")
