"""On every platform each mechanism runs, with the compiled kernels on two threads, and gives the plain gradient."""

import copy
import subprocess
import sys

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close
from wavelet.devices.attention.native import NativeAttention, native_attention
from wavelet.devices.convolutional.library import ImageLibrary

pytestmark = [pytest.mark.usefixtures("large_models"), pytest.mark.filterwarnings("error::wavelet.KernelWarning")]
WORDS = 500


def encoder(dropout=0.0):
    torch.manual_seed(0)
    sizes = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    rates = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
    return transformers.BertForSequenceClassification(transformers.BertConfig(num_hidden_layers=2, **sizes, **rates))


def texts(seed, count=8, longest=40):
    generator = torch.Generator().manual_seed(seed)
    mask = (torch.arange(longest) < torch.linspace(4, longest, count)[:, None]).long()
    ids = torch.randint(1, WORDS, mask.shape, generator=generator) * mask
    return {"input_ids": ids, "attention_mask": mask, "labels": torch.randint(2, (count,), generator=generator)}


def own_loss(model, batch):
    return model(**batch).loss


def network():
    """It has a layer for each of the image libraries."""
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 32, 3), nn.Conv2d(32, 32, 3), nn.Conv2d(32, 32, 3, groups=32), nn.Conv2d(32, 34, 1)
    blocks = (nn.Sequential(layer, nn.BatchNorm2d(layer.out_channels), nn.SiLU()) for layer in layers)
    return nn.Sequential(*blocks, nn.MaxPool2d(2), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(34, 4))


def images(seed):
    return torch.randn(4, 3, 14, 14, generator=torch.Generator().manual_seed(seed)), torch.arange(4)


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def assert_plain_gradient(model, loss, batches, **options):
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for batch in batches:
            engine.backward(batch)
            loss(plain, batch).backward()
    assert_close(*([parameter.grad for parameter in each.parameters()] for each in (model, plain)), 1e-4)
    return engine


def note_calls(monkeypatch, library):
    """Return a set that gets the name of each compiled kernel that is called, with its number of threads."""
    calls, run = set(), library._run

    def noting(self, *arguments, **fields):
        calls.add((getattr(self, "name", "attention"), torch.get_num_threads()))
        return run(self, *arguments, **fields)

    monkeypatch.setattr(library, "_run", noting)
    return calls


def test_padding_is_skipped_with_the_compiled_attention(monkeypatch):
    assert native_attention() is not None
    calls = note_calls(monkeypatch, NativeAttention)
    schedule = assert_plain_gradient(encoder(), own_loss, [texts(0), texts(1)], microbatches=1, skip=True).schedule
    assert schedule.computed < 0.7
    assert ("attention", 2) in calls


def test_convolutions_run_the_compiled_kernels(monkeypatch):
    model = network()
    assert_plain_gradient(copy.deepcopy(model), classify, [images(0)])  # which tries each kernel as it loads it
    calls = note_calls(monkeypatch, ImageLibrary)
    schedule = assert_plain_gradient(model, classify, [images(0), images(1)]).schedule
    assert "fast convolutions" in schedule.rewritten
    assert {(name, 2) for name in ("depthwise", "normalization", "sliding_windows")} <= calls
    assert ({("winograd", 2), ("blocks", 2)} <= calls) == (sys.platform != "darwin")


def test_two_waves():
    schedule = assert_plain_gradient(encoder(), own_loss, [texts(0), texts(1)], microbatches=4, waves=2).schedule
    assert (schedule.name, schedule.waves) == ("tick-tock", 2)


def test_the_fast_dropout_leaves_the_second_wave():
    with wavelet.Wavelet(encoder(0.1), None, own_loss, microbatches=4) as engine:
        engine.backward(texts(0))
    assert "fast dropout" in engine.schedule.rewritten
    assert engine.schedule.waves == 2, engine.schedule


def test_a_tight_budget_splits_the_batch_without_a_word_from_the_profiler(capfd):
    engine = assert_plain_gradient(encoder(), own_loss, [texts(0, 16)], budget="2MiB")
    assert engine.schedule.microbatches > 2
    assert engine.plan.resting_bytes + engine.plan.peak_step_bytes <= 2 * 2**20
    assert capfd.readouterr().err == ""
    assert str(engine.plan).isascii()


def test_an_automatic_budget_is_a_part_of_the_free_memory():
    import psutil

    plan = assert_plain_gradient(encoder(), own_loss, [texts(0)], budget="auto").plan
    assert 2**26 < plan.budget_bytes < psutil.virtual_memory().total
    assert plan.baseline_bytes > 2**26


@pytest.mark.parametrize("job", ["texts", "images"])
def test_a_run_resumes_bit_for_bit(tmp_path, job):
    def train(folder, end):
        model, loss, batch_at = (encoder(0.1), own_loss, texts) if job == "texts" else (network(), classify, images)
        engine = wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), loss)
        with wavelet.Checkpoints(tmp_path / folder, keep=1) as checkpoints, engine:
            first = 0 if checkpoints.latest() is None else checkpoints.load(engine=engine).step
            for step in range(first, end):
                engine.step(batch_at(step))
                checkpoints.save(step + 1, engine=engine)
        assert {"fast attention", "fast convolutions"} & {*engine.schedule.rewritten}
        return model.state_dict()

    train("stopped", 2)
    torch.testing.assert_close(train("stopped", 3), train("whole", 3), rtol=0, atol=0)


def test_a_second_process_cannot_remove_the_checkpoint_of_a_live_run(tmp_path):
    second = "import sys, wavelet; run = wavelet.Checkpoints(sys.argv[1]); run.start_over(); run.save(0, number=1)"
    with wavelet.Checkpoints(tmp_path) as first:
        first.save(1, weights=torch.ones(1))
        first.wait()
        done = subprocess.run([sys.executable, "-c", second, tmp_path], capture_output=True, text=True, check=False)
        assert first.latest() is not None
    assert "ValueError: process " in done.stderr


def test_the_trainer_makes_the_same_updates(tmp_path):
    from wavelet.integrations.transformers import WaveletTrainer

    def updates(kind):
        data, model = texts(0, 16), encoder()
        rows = [{name: field[row] for name, field in data.items()} for row in range(16)]
        settings = {"optim": "sgd", "learning_rate": 0.5, "max_steps": 2, "save_steps": 1, "use_cpu": True}
        arguments = transformers.TrainingArguments(tmp_path / kind.__name__, report_to=[], **settings)
        trainer = kind(model, arguments, train_dataset=rows)
        trainer.train()
        return trainer, [now - before for now, before in zip(model.parameters(), encoder().parameters(), strict=True)]

    trainer, found = updates(WaveletTrainer)
    assert_close(found, updates(transformers.Trainer)[1], 1e-3)
    assert trainer.last_schedule.computed < 1
