"""The default path on the emulated GPU: the plain loop's gradient, with few waits and in no more memory."""

import copy
import tempfile

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.emulated_cuda.worker import on_cuda
from tests.support.on_gpu import CUDA, assert_few_waits, batch_of, counted, loss, model_of, pair, plain_backward
from tests.support.texts import Text, assert_close, assert_plain, classify, gradients, texts
from wavelet.budget.costs import SMALL_BYTES
from wavelet.devices import move
from wavelet.integrations.transformers import WaveletTrainer
from wavelet.testing import as_large_model

DTYPES = {"float32": None, "bfloat16": torch.bfloat16}
TOLERANCES = {"float32": 1e-5, "bfloat16": 3e-2}
MAX_MEMORY = {"bert": 1.0, "llama": 1.0, "t5": 1.6}
"""Relative to the plain loop's peak. Each layer of T5 makes a mask for every head, which the tape must keep."""


@pytest.mark.ci_cases("bert-float32", "llama-bfloat16")
@pytest.mark.parametrize("precision", DTYPES)
@pytest.mark.parametrize("family", ["bert", "llama", "t5"])
@on_cuda
def test_padding_is_skipped_on_request_within_the_documented_memory(family, precision):
    (model, plain), dtype = pair(family), DTYPES[precision]
    with as_large_model(), wavelet.Wavelet(model, None, loss, skip=True, autocast=dtype) as engine:
        for seed, device in enumerate((CUDA, CUDA, torch.device("cpu"))):
            batch = move(batch_of(family, seed), device)
            found, wanted = counted(engine.backward, batch), counted(plain_backward, plain, batch, dtype)
            assert_close(gradients(model), gradients(plain), TOLERANCES[precision])
            assert (engine.schedule.microbatches, engine.schedule.waves) == (1, 1)
            assert engine.schedule.computed < 0.75, engine.schedule
            assert found.peak <= MAX_MEMORY[family] * wanted.peak, (found.peak, wanted.peak)
            if seed:
                assert found.operations < 0.85 * wanted.operations, (found.operations, wanted.operations)


@on_cuda
def test_a_loss_that_seeds_its_dropout_gets_the_plain_loops_masks():
    def seeded(model, batch):
        torch.manual_seed(7)
        return classify(model, batch)

    model, batch = Text(dropout=0.3).to(CUDA), move(texts(), CUDA)
    with as_large_model(), wavelet.Wavelet(model, None, seeded, skip=True, fast_dropout=False) as engine:
        assert_plain(engine, model, seeded, batch, path="whole skipping")
    assert engine.schedule.computed < 0.9, engine.schedule


@on_cuda
def test_by_default_it_runs_the_plain_loop_and_says_so():
    config = transformers.BertConfig(vocab_size=50, hidden_size=384, intermediate_size=1536, num_hidden_layers=2)
    model, batch = transformers.BertForSequenceClassification(config).to(CUDA), move(batch_of("bert", 0, 32), CUDA)
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(batch)
        model.zero_grad()
        found = counted(engine.backward, batch)
    model.zero_grad()
    wanted = counted(plain_backward, model, batch)
    assert "not on the CPU" in engine.schedule.reason, engine.schedule
    assert_few_waits(found, wanted, 0)
    assert found.operations == wanted.operations
    assert found.launches <= wanted.launches + 1, "the loss is copied"


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("scales", [False, True])
@on_cuda
def test_steps_give_the_plain_weights_and_a_state_that_the_plain_loop_resumes_without_waits(scales):
    model, plain = pair("llama")
    ours, theirs = (torch.optim.AdamW(each.parameters(), 1e-2, eps=1e-4) for each in (model, plain))
    scaler, their_scaler = (torch.amp.GradScaler("cuda", growth_interval=2, enabled=scales) for _ in range(2))

    def plain_step(model, optimizer, batch):
        plain_backward(model, batch, scaler=their_scaler)
        their_scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        their_scaler.step(optimizer)
        their_scaler.update()
        optimizer.zero_grad()

    with (
        as_large_model(),
        wavelet.Wavelet(model, ours, loss, grad_scaler=scaler, clip_grad_norm=0.5) as engine,
    ):
        for seed in range(3):
            batch = move(batch_of("llama", seed), CUDA)
            found, wanted = counted(engine.step, batch), counted(plain_step, plain, theirs, batch)
        saved = copy.deepcopy(ours.state_dict())
        assert all(each["step"].is_cuda for each in ours.state.values()), "the fused kernel has run"
    assert_few_waits(found, wanted)
    assert_close(list(model.parameters()), list(plain.parameters()), 1e-4)
    assert scaler.state_dict() == their_scaler.state_dict()
    theirs.load_state_dict(saved)
    assert_few_waits(counted(plain_step, plain, theirs, batch), wanted, 0)
    assert_few_waits(counted(plain_step, model, ours, batch), wanted, 0)


@on_cuda
def test_the_scale_of_a_backward_stays_on_the_gpu():
    (model, plain), scaler = pair("bert"), torch.amp.GradScaler("cuda")
    with as_large_model(), wavelet.Wavelet(model, None, loss, grad_scaler=scaler) as engine:
        for seed in range(2):
            batch = move(batch_of("bert", seed), CUDA)
            found = counted(engine.backward, batch, scale=torch.full((), 0.5, device=CUDA))
            wanted = counted(plain_backward, plain, batch, loss=lambda *given: loss(*given) / 2, scaler=scaler)
    assert_few_waits(found, wanted)
    assert_close(gradients(model), gradients(plain))


@pytest.mark.ci_cases("bfloat16")
@pytest.mark.parametrize("precision", DTYPES)
@on_cuda
def test_the_trainer_logs_and_learns_the_same_with_two_more_waits(precision):
    rows = [{name: each[row] for name, each in batch_of("llama", 0, 64).items()} for row in range(64)]

    def train(kind):
        class Counting(kind):
            def training_step(self, *given):
                counts.append(counted(lambda: losses.append(super(Counting, self).training_step(*given))))
                schedules.append(getattr(self, "engine", None) and self.engine.schedule)
                return losses[-1]

        counts, losses, schedules, model = [], [], [], model_of("llama")
        with tempfile.TemporaryDirectory() as folder:
            arguments = transformers.TrainingArguments(
                folder, per_device_train_batch_size=16, gradient_accumulation_steps=2, num_train_epochs=1, optim="sgd",
                learning_rate=0.5, bf16=precision == "bfloat16", save_strategy="no", disable_tqdm=True,
                dataloader_pin_memory=False,
            )  # fmt: skip
            Counting(model, arguments, train_dataset=rows).train()
        return counts[-1], losses, schedules[-1], list(model.parameters())

    with as_large_model():
        wanted, found = train(transformers.Trainer), train(WaveletTrainer)
    assert found[2].name == "serial"
    assert_few_waits(found[0], wanted[0])
    assert_close(found[1], wanted[1], TOLERANCES[precision] / 5)
    assert_close(found[3], wanted[3], TOLERANCES[precision] / 5)


@pytest.mark.parametrize("checkpoints", [False, True])
@on_cuda
def test_with_skipping_a_recomputation_repeats_its_dropout(checkpoints):
    def gradient(seed, checkpoints):
        model = model_of("bert", dropout=0.3)
        model.gradient_checkpointing_enable() if checkpoints else None
        with as_large_model(), wavelet.Wavelet(model.train(), None, loss, skip=True) as engine:
            torch.manual_seed(seed)
            engine.backward(batch_of("bert", 0))
        return gradients(model)

    first = gradient(1, checkpoints=False)
    assert_close(gradient(1, checkpoints), first)
    with pytest.raises(AssertionError):
        assert_close(gradient(2, checkpoints), first, 0.1)


@pytest.mark.ci_cases("bfloat16")
@pytest.mark.parametrize("precision", DTYPES)
@on_cuda
def test_microbatches_weigh_by_class_weights(precision):
    weights = torch.tensor([1.0, 10.0], device=CUDA)

    def weighted(model, batch):
        return F.cross_entropy(model(batch["input_ids"], batch["attention_mask"]).logits, batch["labels"], weights)

    (model, plain), dtype = pair("bert"), DTYPES[precision]
    with as_large_model(), wavelet.Wavelet(model, None, weighted, microbatches=4, autocast=dtype) as engine:
        for seed in range(3):
            batch = batch_of("bert", seed)
            batch["labels"] = (torch.arange(16) % 7 == 3 + seed).long()
            engine.backward(batch), plain_backward(plain, batch, dtype, weighted)
            assert_close(gradients(model), gradients(plain), TOLERANCES[precision])
            assert (engine.schedule.microbatches, engine.schedule.waves) == (4, 1), engine.schedule


@on_cuda
def test_a_16_bit_model_is_checked_once_and_each_microbatch_waits_once():
    model, plain = (each.bfloat16() for each in pair("llama"))
    with as_large_model(), wavelet.Wavelet(model, None, loss, microbatches=4, skip=False) as engine:
        for seed in range(4):
            batch = move(batch_of("llama", seed), CUDA)
            found, wanted = counted(engine.backward, batch), counted(plain_backward, plain, batch)
            assert_close(gradients(model), gradients(plain), 3e-2)
    assert engine.runtime.rehearsals.num_checks == 1
    assert (engine.schedule.microbatches, engine.schedule.trimmed) == (4, True)
    ours = [count for place, count in found.waits.items() if "site-packages" not in place]
    assert sum(ours) <= 3 + 4, found.waits
    assert wanted.peak > found.peak


def contrastive(model, batch):
    vectors = model.bert(batch["input_ids"], batch["attention_mask"]).last_hidden_state[:, 0]
    return F.cross_entropy(vectors @ vectors.T / 64, torch.arange(len(vectors), device=vectors.device))


@pytest.mark.parametrize(("function", "schedule"), [("loss", "serial"), ("contrastive", "inside modules")])
@on_cuda
def test_a_budget_is_kept_and_splits_only_what_does_not_fit(function, schedule):
    (model, plain), batch, function = pair("bert"), batch_of("bert", 0, 64), globals()[function]
    room = counted(plain_backward, plain, batch, loss=function).peak // 3
    wanted = gradients(plain)
    with as_large_model(), wavelet.Wavelet(model, None, function, budget="auto") as engine:
        engine.backward(batch)
    assert_close(gradients(model), wanted)
    assert engine.schedule.microbatches == 1, engine.schedule
    budget = engine.plan.resting_bytes + SMALL_BYTES + room
    with as_large_model(), wavelet.Wavelet(model, None, function, budget=budget) as engine:
        for _ in range(2):
            found = counted(engine.backward, batch)
            assert_close(gradients(model), wanted)
    assert (engine.schedule.name, engine.schedule.microbatches > 1) == (schedule, True), engine.schedule
    assert found.peak <= room + SMALL_BYTES + sum(each.nbytes for each in model.parameters()), (found.peak, room)


@on_cuda
def test_cuda_may_be_the_default_device():
    (model, plain), batch = pair("llama"), batch_of("llama", 0)
    with as_large_model(), torch.device("cuda"), wavelet.Wavelet(model, None, loss, skip=True) as engine:
        step = engine.backward(batch)
    assert step.loss == pytest.approx(float(plain_backward(plain, batch)))
    assert_close(gradients(model), gradients(plain))
    assert engine.schedule.computed < 1, engine.schedule
