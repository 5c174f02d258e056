"""Padded sequences of floats, as in speech and time series, are trimmed and skipped without any embedding table."""

import numpy
import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.logs import Log
from tests.support.texts import assert_close, assert_plain, gradients, path_of
from wavelet.batch import cost
from wavelet.batch.padding import find_sides
from wavelet.engine.synchronous.core import EngineCore

WIDTH = 24
WHOLE = {"microbatches": 1, "skip": True}


def series(seed=0, fill=0.0):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(4, WIDTH + 1, (10,), generator=generator)
    features = torch.randn(10, WIDTH, 6, generator=generator)
    features[torch.arange(WIDTH) >= lengths[:, None]] = fill
    return {"features": features, "lengths": lengths, "classes": torch.arange(10) % 3}


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.head = nn.Linear(6, 16), nn.Linear(16, 3)
        self.layer = nn.TransformerEncoderLayer(16, 2, 64, dropout=0.0, batch_first=True)
        self.downsample = nn.Conv1d(6, 16, 2, stride=2)


def real_positions(batch):
    if "mask" in batch:
        return batch["mask"]
    return torch.arange(batch["features"].size(1)) < batch["lengths"][:, None]


def pooled(model, hidden, real, batch):
    hidden = model.layer(hidden, src_key_padding_mask=~real)
    return F.cross_entropy(model.head((hidden * real[..., None]).sum(1) / real.sum(1, keepdim=True)), batch["classes"])


def masked_loss(model, batch):
    return pooled(model, model.first(batch["features"] * 2 - 1), real_positions(batch), batch)


def with_mask(batch):
    return {"features": batch["features"], "mask": real_positions(batch), "classes": batch["classes"]}


@pytest.mark.parametrize("make", [series, lambda seed: series(seed, -5.0), lambda seed: with_mask(series(seed))])
@pytest.mark.parametrize(
    ("options", "path"), [(WHOLE, "whole skipping"), ({"microbatches": 2, "skip": False}, "split trimmed")]
)
def test_padded_features_are_not_computed(make, options, path):
    model = Encoder()
    with wavelet.Wavelet(model, None, masked_loss, **options) as engine:
        for seed in range(3):
            assert_plain(engine, model, masked_loss, make(seed), path=path)
            assert engine.schedule.saved > 0.15


def test_a_model_without_any_mask_skips_by_the_lengths():
    def loss(model, batch):
        errors = model.head(model.first(batch["features"]).tanh()).square().sum(2)
        return (errors * real_positions(batch)).sum() / batch["lengths"].sum()

    model, batch = Encoder(), series()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert engine.schedule.computed == pytest.approx(int(batch["lengths"].sum()) / (10 * WIDTH))


def test_a_mask_after_downsampling_shows_the_padding():
    def loss(model, batch):
        hidden = model.downsample(batch["features"].mT).mT
        return pooled(model, hidden, torch.arange(hidden.size(1)) < (batch["lengths"][:, None] + 1) // 2, batch)

    model = Encoder()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, series(seed), path="whole skipping")


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_loss_that_reads_the_padding_computes_it(is_frozen):
    def loss(model, batch):
        return F.cross_entropy(model.head(model.first(batch["features"]).tanh().mean(1)), batch["classes"])

    model = Encoder()
    model.first.requires_grad_(not is_frozen)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(2):
            assert_plain(engine, model, loss, series(seed), path={"whole", "split"})


def test_silence_at_the_end_of_a_sequence_is_no_padding():
    model = Encoder()
    with wavelet.Wavelet(model, None, masked_loss, microbatches=2, skip=False) as engine:
        assert_plain(engine, model, masked_loss, series(), path="split trimmed")
        silent = series()
        silent["features"][:, 3:] = 0
        assert_plain(engine, model, masked_loss, silent, path="split trimmed")


@pytest.mark.parametrize("features", [torch.randn(10, WIDTH, 6), torch.zeros(10, WIDTH, 6), torch.randn(10, 3, 4, 4)])
def test_labels_are_not_taken_for_lengths(features):
    assert find_sides({"features": features, "classes": torch.arange(10) % 3 + 1}, [0]) == []


def test_features_are_skipped_only_in_a_batch_that_can_be_repeated(monkeypatch):
    """That is so on several ranks, unless the model takes a mask, which makes them prepare for a correction."""
    describe = EngineCore.context

    def describe_as_sent(*args, **kwargs):
        context = describe(*args, **kwargs)
        context.can_repeat = False
        return context

    monkeypatch.setattr(EngineCore, "context", describe_as_sent)
    model = Encoder()
    with wavelet.Wavelet(model, None, masked_loss, **WHOLE) as engine:
        assert_plain(engine, model, masked_loss, series(), path="whole")


def test_features_are_not_skipped_under_a_budget():
    model = Encoder()
    with wavelet.Wavelet(model, None, masked_loss, budget="8MiB", skip=True) as engine:
        assert_plain(engine, model, masked_loss, series(), path="split trimmed")


def test_zeros_that_nothing_marks_as_padding_are_named():
    def loss(model, batch):
        return F.cross_entropy(model.head(model.first(batch["features"]).mean(1)), batch["classes"])

    model, batch = Encoder(), series()
    batch["features"][0] = 1.0
    del batch["lengths"]
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, batch, path="split")
    assert "no mask or lengths hide the zeros at the ends of 'features'" in engine.schedule.reason


def speech_model(**options):
    torch.manual_seed(0)
    no_dropout = dict.fromkeys(("hidden_dropout", "activation_dropout", "attention_dropout", "final_dropout"), 0.0)
    config = transformers.Wav2Vec2Config(
        vocab_size=12,
        hidden_size=32,
        num_hidden_layers=3,
        num_attention_heads=2,
        intermediate_size=64,
        conv_dim=(8, 8),
        conv_stride=(5, 2),
        conv_kernel=(10, 3),
        num_conv_pos_embeddings=8,
        num_conv_pos_embedding_groups=2,
        mask_time_length=4,
        **no_dropout,
        **options,
    )
    return transformers.Wav2Vec2ForCTC(config).train()


@pytest.mark.parametrize("norm", ["layer", "group"])
def test_speech_skips_under_spec_augment_and_layer_drop(norm):
    """With the same seeds the plain loop masks the same frames, and drops the same layers."""
    model = speech_model(feat_extract_norm=norm, mask_time_prob=0.2, layerdrop=0.2)
    mask = (torch.arange(900) < torch.arange(200, 1000, 100)[:, None]).long()
    batch = {"input_values": torch.randn(8, 900) * mask, "attention_mask": mask, "labels": torch.randint(1, 12, (8, 5))}
    with wavelet.Wavelet(model, None, lambda model, batch: model(**batch)) as engine:
        num_dropped = 0
        for seed in range(5):
            transformers.set_seed(seed)
            step = engine.backward(batch)
            num_dropped += any(layer.final_layer_norm.weight.grad is None for layer in model.wav2vec2.encoder.layers)
            found = gradients(model)
            transformers.set_seed(seed)
            plain = model(**batch)
            plain.loss.backward()
            assert_close(found, gradients(model), 1e-4)
            torch.testing.assert_close(step.outputs["logits"][:, :19], plain.logits[:, :19])  # the shortest clip's
            assert path_of(engine.schedule) == "whole skipping", str(engine.schedule)
    assert num_dropped


def test_trimmed_labels_of_audio_are_no_saved_work():
    model = speech_model(mask_time_prob=0.0, layerdrop=0.0, ctc_loss_reduction="mean")
    labels = torch.randint(1, 12, (8, 16)).masked_fill(torch.arange(16) >= torch.arange(2, 18, 2)[:, None], -100)
    batch = {"input_values": torch.randn(8, 600), "labels": labels}

    def loss(model, batch):
        return model(**batch).loss

    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, batch, 1e-4, path="split trimmed")
    assert engine.schedule.saved == 0


def test_sequences_that_are_sorted_by_length_stay_sorted():
    def loss(model, batch):
        packed = nn.utils.rnn.pack_padded_sequence(batch["features"], batch["lengths"], batch_first=True)
        return F.cross_entropy(model[1](model[0](packed)[1][0][0]), batch["classes"])

    torch.manual_seed(0)
    model, batch = nn.ModuleList([nn.LSTM(6, 16), nn.Linear(16, 3)]), series()
    order = batch["lengths"].argsort(descending=True)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, {name: field[order] for name, field in batch.items()}, path="split trimmed")
    assert "raised" not in engine.schedule.reason


@pytest.mark.parametrize("dtype", ["int64", "uint16", ">i4"])
@pytest.mark.parametrize(
    ("options", "path"), [(WHOLE, "whole skipping"), ({"microbatches": 2, "skip": False}, "split trimmed")]
)
def test_a_batch_of_arrays_stays_one(dtype, options, path):
    def loss(model, batch):
        seen.append({(type(field), field.dtype) for field in batch})
        ids, targets = (torch.as_tensor(field.astype("int64")) for field in batch)
        return F.cross_entropy(model(ids).flatten(0, 1), targets.flatten(), ignore_index=0)

    torch.manual_seed(0)
    model, seen = nn.Sequential(nn.Embedding(30, 16), nn.Linear(16, 30)), Log()
    real = real_positions(series())
    batch = tuple((torch.randint(1, 30, real.shape) * real).numpy().astype(dtype) for _ in range(2))
    batch[0].flags.writeable = False
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        assert_plain(engine, model, loss, batch, path=path)
    assert all(kinds == {(numpy.ndarray, numpy.dtype(dtype))} for kinds in seen)
    assert cost.elements_of(batch) == 2 * real.numel()
