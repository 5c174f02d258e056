"""Tokenizes examples for a Hugging Face model, and pads them into batches."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, pairwise
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from wavelet._utils.text.terminal import printable
from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.data.chats import Chat
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.summary import ExamplePart

IGNORED = -100
"""The label of a token that the loss leaves out."""

_CHUNK = 64  # examples at a time: the tokenizer's own records are far larger than the tokens
_CHARACTERS_PER_TOKEN = 64  # far more than any text averages
_MAX_UNKNOWN_SHARE = 0.1  # emoji and foreign names stay below this, and texts in another script are far above it
_Spans = list[tuple[int, int]]


class Sample(NamedTuple):
    """One tokenized example.

    Args:
        target: A class id, a score, a label for each token, or None to predict every token.
        segments: The ``token_type_ids`` of a text pair, if the model takes them.
    """

    tokens: list[int]
    target: int | float | list[int] | None
    segments: list[int] | None = None


def tokenize(examples: Examples, tokenizer: Any, class_ids: Mapping[str, int]) -> dict[int, Sample]:
    """Tokenize and truncate, and return the samples by the index of their example.

    Examples that lose their whole answer are left out with a warning.

    Args:
        examples: Either ``chats``, whose answers are learned, or ``texts``. Texts may come with second texts
            (``pairs``), and with class names (``labels``) or regression targets (``scores``).

    Raises:
        ValueError: The tokenizer cannot render the chats, or no answer is within its length.
    """
    if not examples.chats:
        return dict(enumerate(_text_samples(examples, tokenizer, class_ids)))
    samples = chat_samples(examples.chats, tokenizer)
    if num_lost := len(examples.chats) - len(samples):
        cause = f"their answers begin after {tokenizer.model_max_length} tokens"
        if not samples:
            raise ValueError(f"No example can be used, because {cause}: raise --max-length, or shorten the prompts.")
        warn(f"{num_lost} of {len(examples.chats)} examples are left out, because {cause} (--max-length).", DataWarning)
    return samples


def about_cut_texts(lengths: Sequence[int], tokenizer: Any, texts: str = "texts") -> str | None:
    """Return a sentence that says how many texts, with these numbers of tokens, reach the maximum length."""
    limit = tokenizer.model_max_length
    if num_cut := sum(length >= limit for length in lengths):
        return f"{num_cut:,} of {len(lengths):,} {texts} reach {limit} tokens, and any more are cut off (--max-length)."
    return None


def count_tokens(samples: Iterable[Sample]) -> Counter[int]:
    """Return how often each token occurs in the samples."""
    return Counter(chain.from_iterable(sample.tokens for sample in samples))


def about_unknown_tokens(counts: Counter[int], tokenizer: Any, texts: str = "texts") -> str | None:
    """Return a sentence that gives the share of unknown tokens if it is large. ``counts`` is as from `count_tokens`."""
    unknown = tokenizer.unk_token_id
    if unknown in (
        None,
        tokenizer.bos_token_id,
        tokenizer.eos_token_id,
    ):  # GPT-2 reads all texts, and ends them with it
        return None
    num_markers = sum(counts[token] for token in set(tokenizer.all_special_ids) - {unknown})
    num_tokens = counts.total() - num_markers
    if counts[unknown] <= _MAX_UNKNOWN_SHARE * num_tokens:
        return None
    return printable(
        f"The tokenizer cannot read the {texts}: {counts[unknown] / num_tokens:.0%} of their tokens are unknown to it "
        f"({tokenizer.unk_token}). Use a model for their language, or a multilingual one."
    )


def chat_samples(chats: Sequence[Chat], tokenizer: Any) -> dict[int, Sample]:
    """Return the samples that keep a token of an answer, by the index of their chat."""
    return {index: sample for index, sample in enumerate(_chat_samples(chats, tokenizer)) if sample is not None}


def collate(samples: Sequence[Sample], pad: int, target_dtype: torch.dtype | None = None) -> dict[str, Tensor]:
    """Pad a batch to its longest sample. ``target_dtype`` replaces torch's default for classes and scores."""
    rows, targets, segments = zip(*samples, strict=True)
    batch = padded_inputs(rows, segments, pad)
    if targets[0] is None or isinstance(targets[0], list):
        return {**batch, "labels": _padded(rows if targets[0] is None else targets, IGNORED)}
    return {**batch, "labels": torch.tensor(targets, dtype=target_dtype)}


def encode(
    texts: Sequence[str], pairs: Sequence[str] | None, tokenizer: Any
) -> tuple[list[list[int]], list[list[int] | None]]:
    """Return the truncated tokens and the `Sample.segments` of each text or pair."""
    encoded = tokenizer(_shortened(texts, tokenizer), _shortened(pairs, tokenizer) if pairs else None, truncation=True)
    return encoded["input_ids"], (encoded.get("token_type_ids") if pairs else None) or [None] * len(texts)


def padded_inputs(rows: Sequence[list[int]], segments: Sequence[list[int] | None], pad: int) -> dict[str, Tensor]:
    """Return a model's arguments for the results of `encode`."""
    batch = {"input_ids": _padded(rows, pad), "attention_mask": _padded([[1] * len(row) for row in rows], 0)}
    if segments[0] is not None:
        batch["token_type_ids"] = _padded(segments, 0)
    return batch


def _padded(rows: Sequence[Any], value: int) -> Tensor:
    tensors = [torch.tensor(row, dtype=torch.long) for row in rows]
    return pad_sequence(tensors, batch_first=True, padding_value=value)


def describe(sample: Sample, tokenizer: Any) -> list[ExamplePart]:
    """Return the text of a sample as the model sees it, divided where the loss begins or ends."""
    tokens, target, _ = sample
    if not isinstance(target, list):
        return [("text", tokenizer.decode(tokens), target is None)]
    runs = groupby(zip(tokens, target, strict=True), key=lambda pair: pair[1] != IGNORED)
    return [
        ("answer" if is_learned else "prompt", tokenizer.decode([token for token, _ in run]), is_learned)
        for is_learned, run in runs
    ]


def _shortened(texts: Sequence[str], tokenizer: Any) -> list[str]:
    """Cut what truncation would drop anyway: a tokenizer needs hundreds of bytes for each character."""
    bound = _CHARACTERS_PER_TOKEN * max(tokenizer.model_max_length, 512)
    return [text[-bound:] if tokenizer.truncation_side == "left" else text[:bound] for text in texts]


def _text_samples(examples: Examples, tokenizer: Any, class_ids: Mapping[str, int]) -> Iterator[Sample]:
    end = (tokenizer.eos_token or "") if examples.task == "lm" else ""
    targets: Sequence[int | float | None] = examples.scores or [None] * len(examples.texts)
    if examples.labels:
        targets = [class_ids[label] for label in examples.labels]
    for start in range(0, len(targets), _CHUNK):
        chunk = slice(start, start + _CHUNK)
        texts = [text + end for text in examples.texts[chunk]]
        tokens, segments = encode(texts, examples.pairs[chunk] if examples.pairs else None, tokenizer)
        yield from map(Sample, tokens, targets[chunk], segments)


def _chat_samples(chats: Sequence[Chat], tokenizer: Any) -> Iterator[Sample | None]:
    if not tokenizer.is_fast:
        raise ValueError(
            "This tokenizer cannot locate the answers among its tokens: use a model with a tokenizer.json."
        )
    tokenizer.truncation_side = "right"  # the answers are located from the start of the text
    has_template = bool(tokenizer.chat_template)
    if has_template and (with_system := next((chat for chat in chats if chat[0].role == "system"), None)):
        _check_system_is_written(with_system, tokenizer)
    for start in range(0, len(chats), _CHUNK):
        chunk = chats[start : start + _CHUNK]
        texts = [_templated(chat, tokenizer) if has_template else _joined(chat, tokenizer) for chat in chunk]
        encoded = tokenizer(
            _shortened(texts, tokenizer),
            truncation=True,
            add_special_tokens=not has_template,  # a template writes its own
            return_offsets_mapping=True,
        )
        for chat, text, tokens, offsets in zip(
            chunk, texts, encoded["input_ids"], encoded["offset_mapping"], strict=True
        ):
            if has_template:
                spans = _answer_spans(chat, text, tokenizer, num_kept=max((last for _, last in offsets), default=0))
            else:
                spans = [(len(text) - len(chat[-1].content + (tokenizer.eos_token or "")), len(text))]
            labels = [
                token if _overlaps(spans, *offset) else IGNORED for token, offset in zip(tokens, offsets, strict=True)
            ]
            has_answer = any(label != IGNORED for label in labels[1:])
            yield Sample(tokens, labels) if has_answer else None


def _overlaps(spans: _Spans, first: int, last: int) -> bool:
    """Whether the characters of a token meet one of some ascending spans."""
    index = bisect_right(spans, first, key=itemgetter(1))
    return index < len(spans) and spans[index][0] < last


def _check_system_is_written(chat: Chat, tokenizer: Any) -> None:
    other = [chat[0]._replace(content=f"Another {chat[0].content}"), *chat[1:]]
    if _templated(chat, tokenizer) == _templated(other, tokenizer):
        raise ValueError(
            f"The chat template of {tokenizer.name_or_path} leaves out system prompts: use another model, or remove "
            "them from the data. If they are in a column, --ignore-column does that."
        )


def _joined(chat: Chat, tokenizer: Any) -> str:
    """Render a prompt and its answer without a chat template."""
    *prompts, answer = chat
    if [message.role for message in prompts] not in (["user"], ["system", "user"]):
        raise ValueError(
            f"The tokenizer of {tokenizer.name_or_path} has no chat template, which chats of several turns need: "
            "use an instruction-tuned model, such as HuggingFaceTB/SmolLM2-135M-Instruct."
        )
    prompt = "\n\n".join(message.content for message in prompts)
    prompt += "" if prompt[-1:].isspace() or answer.content[0].isspace() else "\n"
    return prompt + answer.content + str(tokenizer.eos_token or "")


def _templated(chat: Chat, tokenizer: Any, *, asks_for_answer: bool = False) -> str:
    """Apply the chat template. With ``asks_for_answer``, the text ends where the assistant would begin to write."""
    from jinja2 import TemplateError

    messages = [{"role": message.role, "content": message.content} for message in chat]
    try:
        return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=asks_for_answer))
    except TemplateError as error:
        raise ValueError(
            f"The chat template refuses the chat that begins {chat[0].content[:60]!r} ({error}): "
            "change that chat, or use another model."
        ) from error


def _answer_spans(chat: Chat, text: str, tokenizer: Any, *, num_kept: int) -> _Spans:
    """Return the character span of each answer in a chat's `_templated` text, with its end-of-turn marker.

    Each answer takes more renderings, so the search ends after the ``num_kept`` characters that truncation keeps.
    """
    answers = [index for index, message in enumerate(chat) if message.is_answer and index]
    spans: _Spans = []
    for previous, index in pairwise([-1, *answers]):
        opening, start = (text[: spans[0][1]], spans[-1][1]) if spans else ("", 0)
        if start >= num_kept:
            break
        # Most templates write a turn alike wherever it stands, so those between it and the first are left out.
        short = [*chat[: answers[0] + 1 if spans else 0], *chat[previous + 1 : index + 1]]
        before, through = _around_answer(short, tokenizer)
        turn = through.removeprefix(opening)
        if before.startswith(opening) and through.startswith(before) and text.startswith(turn, start):
            spans.append((start + len(before) - len(opening), start + len(turn)))
            continue
        before, through = _around_answer(chat[: index + 1], tokenizer)
        if before.startswith(text[:num_kept]):
            break
        if through.startswith(before) and text.startswith(through):
            spans.append((len(before), len(through)))
            continue
        # Some templates write a turn differently once another follows, for example without its reasoning.
        content = chat[index].content.strip()
        begin = text.find(content, max(_num_alike(before, text), spans[-1][1] if spans else 0))
        if begin < 0:
            raise ValueError(
                f"The chat template rewrites the answer {content[:60]!r}, so the loss cannot find it: "
                "end each example with its only answer."
            )
        spans.append((begin, begin + len(content) + 1))  # one more character reaches the token that ends the turn
    return spans


def _around_answer(chat: Chat, tokenizer: Any) -> tuple[str, str]:
    """Return the text of a chat up to where its last message begins, and its whole text."""
    return _templated(chat[:-1], tokenizer, asks_for_answer=True), _templated(chat, tokenizer)


def _num_alike(one: str, other: str) -> int:
    """Return the length of the common prefix."""
    differences = (index for index, (mine, theirs) in enumerate(zip(one, other, strict=False)) if mine != theirs)
    return next(differences, min(len(one), len(other)))
