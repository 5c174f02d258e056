"""Benchmark jobs on texts of hundreds of tokens, in which attention is a large part of a step.

Each text joins a random number of questions with their answers, so the lengths in a batch vary, as in real data.

Each job takes the model's name or folder as ``source``, the GSM8K questions and answers as ``examples``, and the
fine-tuning options, such as the learning rate and the maximum length, as ``settings``.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from wavelet.jobs.batches import RandomBatches
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.job import Job
from wavelet.jobs.lora import with_lora
from wavelet.jobs.objectives import Batch, contrastive_loss, job_of, padded_batch, paired_batch
from wavelet.jobs.pretrained import classification_loss, load_model, load_tokenizer
from wavelet.jobs.settings import FineTuning
from wavelet.jobs.tokens import IGNORED

_MOST_FOR_ENCODER, _MOST_FOR_DECODER = 3, 4
"""The most problems in one text. A GSM8K problem has about 170 tokens, so few texts exceed 512 and 1,024 tokens."""
_PASSAGE_LENGTH = 384
"""Retrieval models commonly truncate their passages here."""


class _Problem(NamedTuple):
    question: str
    answer: str


class _Texts:
    """Draws and encodes the texts of one job."""

    def __init__(self, source: str, examples: Examples, settings: FineTuning) -> None:
        assert examples.chats is not None
        answers = (chat[-1].content for chat in examples.chats)
        self.problems = list(map(_Problem, examples.texts, answers))
        self.tokenizer = load_tokenizer(source, settings.max_length)

    def draw(self, indexes: Tensor, most: int) -> list[list[_Problem]]:
        """Return for each index its problem, followed by random others, up to ``most`` in all."""
        counts = torch.randint(most, indexes.shape).tolist()
        others = (torch.randint(len(self.problems), (count,)).tolist() for count in counts)
        rows = ([first, *rest] for first, rest in zip(indexes.tolist(), others, strict=True))
        return [[self.problems[index] for index in row] for row in rows]

    def documents(self, indexes: Tensor, most: int) -> Batch:
        """Return a padded batch of joined problems."""
        return padded_batch(
            self.tokenizer, ["\n".join(map("\n".join, problems)) for problems in self.draw(indexes, most)]
        )


def documents_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Classify documents into two classes. The labels are arbitrary, which does not change the cost of a step."""
    texts = _Texts(source, examples, settings)

    def gather(indexes: Tensor) -> Batch:
        return {**texts.documents(indexes, _MOST_FOR_ENCODER), "labels": indexes % 2}

    model = load_model("AutoModelForSequenceClassification", source, seed, num_labels=2)
    return job_of(
        model, settings, classification_loss, RandomBatches(len(texts.problems), batch_size or 8, gather), seed
    )


def retrieval_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Match each question with a passage that begins with its answer, among the other passages of the batch."""
    texts = _Texts(source, examples, settings)

    def gather(indexes: Tensor) -> Batch:
        drawn = texts.draw(indexes, _MOST_FOR_ENCODER)
        passages = ["\n".join(problem.answer for problem in problems) for problems in drawn]
        return paired_batch(
            anchor=padded_batch(texts.tokenizer, [problems[0].question for problems in drawn]),
            positive=padded_batch(texts.tokenizer, passages, min(_PASSAGE_LENGTH, texts.tokenizer.model_max_length)),
        )

    model = load_model("AutoModel", source, seed, add_pooling_layer=False)
    return job_of(model, settings, contrastive_loss, RandomBatches(len(texts.problems), batch_size or 12, gather), seed)


def document_lm_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Predict every token of a document."""
    texts = _Texts(source, examples, settings)

    def gather(indexes: Tensor) -> Batch:
        batch = texts.documents(indexes, _MOST_FOR_DECODER)
        return {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, IGNORED)}

    return _decoder_job(source, settings, seed, RandomBatches(len(texts.problems), batch_size or 2, gather))


def chat_job(source: str, examples: Examples, settings: FineTuning, seed: int, batch_size: int | None) -> Job:
    """Predict the answers in a conversation of several turns."""
    texts = _Texts(source, examples, settings)
    tokenizer = texts.tokenizer

    def conversation(problems: list[_Problem]) -> Batch:
        ids: list[int] = []
        labels: list[int] = []
        for problem in problems:
            question, answer = tokenizer([f"{turn}\n" for turn in problem])["input_ids"]
            ids += question + answer
            labels += [IGNORED] * len(question) + answer
        fields = {"input_ids": ids, "attention_mask": [1] * len(ids), "labels": labels}
        return {name: torch.tensor(values[: tokenizer.model_max_length]) for name, values in fields.items()}

    def gather(indexes: Tensor) -> Batch:
        rows = list(map(conversation, texts.draw(indexes, _MOST_FOR_DECODER)))
        fills = {"input_ids": tokenizer.pad_token_id, "attention_mask": 0, "labels": IGNORED}
        return {
            name: pad_sequence([row[name] for row in rows], batch_first=True, padding_value=fill)
            for name, fill in fills.items()
        }

    return _decoder_job(source, settings, seed, RandomBatches(len(texts.problems), batch_size or 2, gather))


def _decoder_job(source: str, settings: FineTuning, seed: int, loader: RandomBatches[Batch]) -> Job:
    model = load_model("AutoModelForCausalLM", source, seed, use_cache=False)
    if settings.lora:
        model = with_lora(model, settings.lora, "CAUSAL_LM")
    return job_of(model, settings, classification_loss, loader, seed)
