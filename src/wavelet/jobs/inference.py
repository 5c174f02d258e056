"""Scores a saved model on labelled examples, and predicts for inputs without labels.

``saved`` holds the Hugging Face ``model``, its tokenizer or image ``processor``, and a ``record`` of the task and the
classes that the model was trained for.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from wavelet.engine import Evaluator
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.input_rows import InputRow
from wavelet.jobs.images import LabelledImages, image_samples
from wavelet.jobs.job import evaluate
from wavelet.jobs.metrics import Metrics, classifier_metrics, loss_and_predictions
from wavelet.jobs.pixels import PixelReader, pixels_of
from wavelet.jobs.pretrained import classification_loss, next_token_loss, num_targets
from wavelet.jobs.saved_model import SavedModel
from wavelet.jobs.settings import held_out_from
from wavelet.jobs.tokens import collate, encode, padded_inputs, tokenize
from wavelet.jobs.unlabelled import UnlabelledData


class Prediction(NamedTuple):
    """A class with its probability as the ``score``. For regression, the score is the number, and there is no label."""

    row: InputRow
    label: str | None
    score: float


def labelled_batches(saved: SavedModel, examples: Examples, batch_size: int, *, only_held_out: bool) -> DataLoader[Any]:
    """Return the batches that ``wavelet train`` would validate on.

    Args:
        only_held_out: Whether the examples are the run's own data, of which only the held-out part counts.
    """
    class_ids = {label: index for index, label in enumerate(saved.record.classes)}
    samples: Any = (
        image_samples(examples, class_ids) if examples.are_images else tokenize(examples, saved.processor, class_ids)
    )
    if only_held_out:
        samples, _ = held_out_from(samples)
    if examples.are_images:
        return DataLoader(LabelledImages(samples, PixelReader(saved.processor, examples.decoding)), batch_size)
    samples.sort(key=lambda sample: len(sample.tokens))
    return DataLoader(samples, batch_size, collate_fn=partial(collate, pad=saved.processor.pad_token_id))


def metrics_of(saved: SavedModel, batches: Iterable[Any], *, has_answers: bool) -> Metrics:
    """Score the model. With ``has_answers``, the loss is the mean over all tokens of the answers."""
    if classes := saved.record.classes:
        classify = Evaluator(saved.model, loss_and_predictions)
        return classifier_metrics(saved.model, classify, batches, classes, autocast=None)
    loss = Evaluator(saved.model, next_token_loss if saved.record.task == "lm" else classification_loss)
    weigh = num_targets if has_answers else None
    result = evaluate(saved.model, lambda _, batch: loss(batch), batches, metric=None, autocast=None, weigh=weigh)
    return Metrics(result.loss, None)


def predictions(saved: SavedModel, data: UnlabelledData, batch_size: int) -> Iterator[Prediction]:
    """Yield a prediction for each input in order. Only one batch is tokenized or decoded at a time."""
    evaluator, classes = Evaluator(saved.model, _logits), saved.record.classes
    for start in range(0, len(data.rows), batch_size):
        rows = data.rows[start : start + batch_size]
        logits = evaluator(_inputs_of(rows, saved.processor, data))
        if not logits.isfinite().all():
            raise ValueError("The model's output is not finite, as after a training that diverged: give another model.")
        scores, indexes = (logits.softmax(-1) if classes else logits).max(-1)
        for row, index, score in zip(rows, indexes.tolist(), scores.tolist(), strict=True):
            yield Prediction(row, classes[index] if classes else None, score)


def _logits(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    logits: Tensor = model(**batch).logits
    return logits


def _inputs_of(rows: Sequence[InputRow], processor: Any, data: UnlabelledData) -> dict[str, Tensor]:
    if rows[0].image is not None:
        return {"pixel_values": torch.stack([pixels_of(processor, data.open_image(row)) for row in rows])}
    pairs = None if rows[0].pair is None else [row.pair or "" for row in rows]
    tokens, segments = encode([row.text or "" for row in rows], pairs, processor)
    pad = processor.pad_token_id
    return padded_inputs([text or [pad] for text in tokens], segments, pad)  # GPT-2 has no token for an empty text
