"""Scores a saved model on labelled examples, and predicts for inputs without labels.

``saved`` holds the Hugging Face ``model``, its tokenizer or image ``processor``, and a ``record`` of the task and the
classes that the model was trained for.
"""

import copy
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.engine import Evaluator
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.input_rows import InputRow
from wavelet.jobs.held_out import split_indexes
from wavelet.jobs.images import LabelledImages, image_samples
from wavelet.jobs.metrics import Metrics, classifier_metrics, language_metrics, loss_and_predictions, regression_metrics
from wavelet.jobs.pixels import PixelReader, pixels_of
from wavelet.jobs.pretrained import next_token_loss
from wavelet.jobs.saved_model import SavedModel
from wavelet.jobs.tokens import (
    about_cut_texts,
    about_unknown_tokens,
    chat_samples,
    collate,
    count_tokens,
    encode,
    padded_inputs,
    tokenize,
)
from wavelet.jobs.unlabelled import UnlabelledData


class Prediction(NamedTuple):
    """A class with its probability as the ``score``. For regression, the score is the number, and there is no label."""

    row: InputRow
    label: str | None
    score: float


def held_out_split(saved: SavedModel, examples: Examples) -> tuple[list[int], list[int]]:
    """Return the indexes of the held-out and of the trained examples, if these are the run's own data."""
    record, usable = saved.record, None
    if examples.chats and not record.groups_copies:  # the run has split only the chats that were within its length
        tokenizer = copy.deepcopy(saved.processor)
        tokenizer.model_max_length = record.max_length
        usable = chat_samples(examples.chats, tokenizer)
    return split_indexes(examples, usable, groups_copies=record.groups_copies)


def labelled_batches(saved: SavedModel, examples: Examples, indexes: Sequence[int], batch_size: int) -> DataLoader[Any]:
    """Return the examples with these indexes, in the batches that ``wavelet train`` would validate on.

    Raises:
        ValueError: All those examples are lost to truncation.
    """
    class_ids = {label: index for index, label in enumerate(saved.record.classes)}
    if examples.are_images:
        images, reader = image_samples(examples, class_ids), PixelReader(saved.processor, examples.decoding)
        return DataLoader(LabelledImages([images[index] for index in indexes], reader), batch_size)
    usable = tokenize(examples, saved.processor, class_ids)
    samples: Any = [usable[index] for index in indexes if index in usable]
    if not samples:
        raise ValueError("No held-out example has an answer within the maximum length: raise --max-length.")
    _warn_of_lost_text([len(sample.tokens) for sample in samples], count_tokens(samples), saved.processor)
    samples.sort(key=lambda sample: len(sample.tokens))
    target_dtype = torch.float64 if examples.scores else None  # rounded targets would hide the model's own rounding
    pad_batch = partial(collate, pad=saved.processor.pad_token_id, target_dtype=target_dtype)
    return DataLoader(samples, batch_size, collate_fn=pad_batch)


def metrics_of(saved: SavedModel, batches: Iterable[Any]) -> Metrics:
    """Score the model and the constant guess."""
    if classes := saved.record.classes:
        classify = Evaluator(saved.model, loss_and_predictions)
        return classifier_metrics(saved.model, classify, batches, classes, autocast=None)
    is_language_model = saved.record.task == "lm"
    loss = Evaluator(saved.model, next_token_loss if is_language_model else _squared_error)
    score = language_metrics if is_language_model else regression_metrics
    return score(saved.model, lambda _, batch: loss(batch), batches)


def predictions(saved: SavedModel, data: UnlabelledData, batch_size: int) -> Iterator[Prediction]:
    """Yield a prediction for each input in order. Only one batch is tokenized or decoded at a time."""
    evaluator, classes = Evaluator(saved.model, _logits), saved.class_names
    lengths, counts = list[int](), Counter[int]()
    for start in range(0, len(data.rows), batch_size):
        rows = data.rows[start : start + batch_size]
        inputs = _inputs_of(rows, saved.processor, data)
        if "attention_mask" in inputs:
            lengths += inputs["attention_mask"].sum(1).tolist()
            counts.update(inputs["input_ids"][inputs["attention_mask"].bool()].tolist())
        logits = evaluator(inputs)
        if not logits.isfinite().all():
            raise ValueError("The model's output is not finite, as after a training that diverged: give another model.")
        scores, indexes = (logits.softmax(-1) if classes else logits).max(-1)
        for row, index, score in zip(rows, indexes.tolist(), scores.tolist(), strict=True):
            yield Prediction(row, classes[index] if classes else None, score)
    if lengths:  # Images have none.
        _warn_of_lost_text(lengths, counts, saved.processor)


def _warn_of_lost_text(lengths: Sequence[int], counts: Counter[int], tokenizer: Any) -> None:
    """Warn of cut texts and of unknown tokens, given each text's length and how often each token occurs."""
    for sentence in filter(None, (about_cut_texts(lengths, tokenizer), about_unknown_tokens(counts, tokenizer))):
        warn(sentence, DataWarning)


def _logits(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    logits: Tensor = model(**batch).logits
    return logits


def _squared_error(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    """Return the mean squared error in the labels' float64, in which the squares of large targets do not overflow."""
    inputs = {name: field for name, field in batch.items() if name != "labels"}
    return (_logits(model, inputs).flatten() - batch["labels"]).square().mean()


def _inputs_of(rows: Sequence[InputRow], processor: Any, data: UnlabelledData) -> dict[str, Tensor]:
    if rows[0].image is not None:
        return {"pixel_values": torch.stack([pixels_of(processor, data.open_image(row)) for row in rows])}
    pairs = None if rows[0].pair is None else [row.pair or "" for row in rows]
    tokens, segments = encode([row.text or "" for row in rows], pairs, processor)
    pad = processor.pad_token_id
    return padded_inputs([text or [pad] for text in tokens], segments, pad)  # GPT-2 has no token for an empty text
