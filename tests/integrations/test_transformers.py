"""The Trainer of transformers in waves, against the plain Trainer and against the engine in a loop of its own."""

import math
import os

import peft
import pytest
import torch
import transformers
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import wavelet
from tests.exchange.ranks import command
from tests.support import models
from wavelet.batch import cost
from wavelet.integrations.transformers import WaveletTrainer

from .compare import ARGUMENTS, PREDICTED, SPLIT, assert_trains_alike, weights_of

IGNORED = -100


def language_model(dropout=0.0):
    torch.manual_seed(0)
    size = {"vocab_size": 64, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2}
    special = {"bos_token_id": 0, "eos_token_id": 0}
    return GPT2LMHeadModel(GPT2Config(**size, **special, resid_pdrop=dropout, embd_pdrop=dropout, attn_pdrop=dropout))


def classifier():
    torch.manual_seed(0)
    size = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    size |= {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return BertForSequenceClassification(BertConfig(vocab_size=64, num_labels=3, **size))


def texts(count=44):
    """Of unlike length: what is missing is ignored by the loss."""
    generator = torch.Generator().manual_seed(1)
    made = [torch.randint(1, 64, (12,), generator=generator) for _ in range(count)]
    labels = [text.masked_fill(torch.arange(12) < number % 7, IGNORED) for number, text in enumerate(made)]
    return [{"input_ids": text, "labels": label} for text, label in zip(made, labels, strict=True)]


def classes(count=44):
    return [
        {
            "input_ids": text["input_ids"],
            "attention_mask": (torch.arange(12) < 3 + number % 9).long(),
            "labels": number % 3,
        }
        for number, text in enumerate(texts(count))
    ]


def trainer(kind, folder, model, data, *, options=None, callbacks=None, eval_dataset=None, **arguments):
    given = {
        "per_device_train_batch_size": 8,
        "logging_steps": 1,
        "learning_rate": 1e-2,
        "save_strategy": "no",
        "num_train_epochs": 2,
        **arguments,
    }
    told = TrainingArguments(str(folder), report_to=[], use_cpu=True, disable_tqdm=True, **given)
    more = {} if options is None else {"wavelet_options": options}
    return kind(model, told, train_dataset=data, eval_dataset=eval_dataset, callbacks=callbacks, **more)


def losses(made):
    return [entry["loss"] for entry in made.state.log_history if "loss" in entry]


class Recording(WaveletTrainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        self.seen.append({name: value.clone() for name, value in inputs.items()})
        return super().training_step(model, inputs, num_items_in_batch)


def test_weights_are_bitwise_those_of_the_engine_with_the_same_batches(tmp_path):
    made = trainer(Recording, tmp_path, language_model(), texts(), lr_scheduler_type="constant", options=PREDICTED)
    made.seen = []
    made.train()

    def loss(net, batch):
        num_items = int(batch["labels"].ne(IGNORED).sum())
        return {"loss": net(**batch, num_items_in_batch=num_items).loss, "weight": num_items}

    net = language_model()
    optimizer = trainer(Trainer, tmp_path, net, texts()).create_optimizer()
    with wavelet.Wavelet(net, optimizer, loss, clip_grad_norm=1.0, **PREDICTED) as engine:
        for batch in made.seen:
            engine.step(batch)
    assert len(made.seen) == 12
    models.assert_same(models.trained_weights(made.model), models.trained_weights(net))


@pytest.mark.parametrize("options", [{}, PREDICTED])
def test_a_run_that_is_resumed_is_bitwise_the_same_and_others_can_go_on(tmp_path, options):
    """The resumed run takes its rule from the checkpoint."""
    saves = {"save_strategy": "steps", "save_steps": 4, "num_train_epochs": 2}
    whole = trainer(WaveletTrainer, tmp_path / "waves", language_model(0.1), texts(), options=options, **saves)
    whole.train()
    resumed = trainer(WaveletTrainer, tmp_path / "waves", language_model(0.1), texts(), **saves)
    resumed.train(resume_from_checkpoint=str(tmp_path / "waves" / "checkpoint-4"))
    models.assert_same(models.trained_weights(whole.model), models.trained_weights(resumed.model))

    plain = trainer(Trainer, tmp_path / "plain", language_model(0.1), texts(), **saves)
    plain.train(resume_from_checkpoint=str(tmp_path / "waves" / "checkpoint-4"))
    assert plain.state.global_step == 12
    back = trainer(WaveletTrainer, tmp_path / "waves", language_model(0.1), texts(), **saves)
    back.train(resume_from_checkpoint=str(tmp_path / "plain" / "checkpoint-8"))
    assert back.state.global_step == 12


def test_a_resumed_run_keeps_the_pauses_that_replays_have_caused(tmp_path):
    class ReadsPadding(WaveletTrainer):
        def compute_loss(self, model, inputs, **_):
            outputs = model(**inputs, output_hidden_states=True)
            return outputs.loss + outputs.hidden_states[-1].cumsum(1).square().mean()

    class Watches(TrainerCallback):
        def on_step_end(self, *_, **__):
            shares.append(made.last_schedule.computed)

    saves = {"save_strategy": "steps", "save_steps": 4}
    runs = []
    for checkpoint in (None, str(tmp_path / "checkpoint-4")):
        shares = []
        made = trainer(ReadsPadding, tmp_path, classifier(), classes(), callbacks=[Watches()], **saves)
        made.train(resume_from_checkpoint=checkpoint)
        runs.append((shares[-8:], weights_of(made.model)))
    assert len(set(runs[0][0])) > 1
    torch.testing.assert_close(*runs, rtol=0, atol=0)


class Weighted:
    """A loss with class weights, which logs something of its own."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        labels = inputs.pop("labels")
        outputs = model(**inputs)
        loss = torch.nn.functional.cross_entropy(outputs.logits, labels, weight=torch.tensor([1.0, 5.0, 20.0]))
        self.log({"aux": 1.0})
        return (loss, outputs) if return_outputs else loss


def test_a_batch_without_labels_is_logged_as_the_trainer_does(tmp_path):
    nothing = [{**text, "labels": torch.full_like(text["labels"], IGNORED)} for text in texts(8)]
    made = trainer(
        WaveletTrainer, tmp_path, language_model(), nothing, num_train_epochs=1, logging_nan_inf_filter=False
    )
    made.train()
    assert math.isnan(losses(made)[0])


class Reads(TrainerCallback):
    """What a callback finds in the model between updates, as a moving average would."""

    def __init__(self):
        self.found = []

    def on_step_end(self, args, state, control, model=None, **_):
        self.found.append(sum(weight.double().norm().item() for weight in model.state_dict().values()))


def test_callbacks_and_evaluations_see_the_newest_weights(tmp_path):
    found = {}
    for kind, options in ((Trainer, None), (WaveletTrainer, {"update": "synchronous"})):
        reads = Reads()
        made = trainer(
            kind,
            tmp_path / kind.__name__,
            classifier(),
            classes(),
            options=options,
            callbacks=[reads],
            eval_dataset=classes(20),
            eval_strategy="steps",
            eval_steps=3,
            save_strategy="steps",
            save_steps=3,
            load_best_model_at_end=True,
            optim="sgd",
        )
        made.train()
        evaluated = [entry["eval_loss"] for entry in made.state.log_history if "eval_loss" in entry]
        found[kind] = [*reads.found, *evaluated, made.evaluate()["eval_loss"]]
    assert found[WaveletTrainer] == pytest.approx(found[Trainer], rel=1e-4)


class MakesItsOwn:
    """Mixed into both Trainers: an optimizer by layers, and an entry of the log from inside of the loss."""

    def create_optimizer(self, model=None):
        layers = [{"params": self.model.bert.parameters()}, {"params": self.model.classifier.parameters(), "lr": 0.1}]
        self.optimizer = torch.optim.SGD(layers, lr=0.01)
        return self.optimizer

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss = model(**inputs).loss
        self.log({"loss": loss.item(), "own": True})
        return loss


class Normalises(torch.nn.Module):
    """With BatchNorm, by which samples meet while it trains, and nowhere else."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(64, 8), torch.nn.Flatten(), torch.nn.BatchNorm1d(96))
        self.head = torch.nn.Linear(96, 3)

    def forward(self, input_ids, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.head(self.layers(input_ids)), labels)}


def test_a_callback_that_looks_for_gradients_is_told(tmp_path):
    class Looks(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            pass

    made = trainer(
        WaveletTrainer, tmp_path, classifier(), classes(), callbacks=[Looks()], options=PREDICTED, max_steps=1
    )
    with pytest.warns(UserWarning, match=r"Looks\.on_pre_optimizer_step finds no gradients"):
        made.train()


def test_what_waves_cannot_do_is_refused_and_a_failure_ends_them(tmp_path):
    class Breaks(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            raise RuntimeError("broken")

    made = trainer(WaveletTrainer, tmp_path, classifier(), classes(), callbacks=[Breaks()])
    with pytest.raises(RuntimeError, match="broken"):
        made.train()
    assert made.engine is None
    with pytest.raises(ValueError, match="set gradient_accumulation_steps in TrainingArguments"):
        trainer(WaveletTrainer, tmp_path, classifier(), classes(), options={"accumulate": 2})
    with pytest.raises(ValueError, match=r"budjet is no option of the engine: it has after_update, .*budget"):
        trainer(WaveletTrainer, tmp_path, classifier(), classes(), options={"budjet": "1x"})
    made = trainer(WaveletTrainer, tmp_path, classifier(), classes(), options={"waves": 0})
    with pytest.raises(ValueError, match="waves=0"):
        made.train()


def compare(folder, model, data, *bases, options=None, **arguments):
    given = {"optim": "sgd", "learning_rate": 0.3, "num_train_epochs": 1, **arguments}
    return assert_trains_alike(
        type("Mine", (*bases, Trainer), {}), lambda kind: trainer(kind, folder, model(), data, **given), options
    )


@pytest.mark.ci_cases("1", "3", "8")
@pytest.mark.parametrize("last", range(1, 9))
def test_every_size_of_last_batch(tmp_path, last):
    first, _ = compare(tmp_path, classifier, classes(8 + last), options=SPLIT)
    assert (first.name, first.trimmed) == ("tick-tock", True)


def with_lora():
    return peft.get_peft_model(classifier(), peft.LoraConfig(task_type="SEQ_CLS", init_lora_weights=False))


@pytest.mark.parametrize(
    ("model", "data", "arguments"),
    [
        (language_model, texts, {"gradient_accumulation_steps": 4}),
        (language_model, texts, {"label_smoothing_factor": 0.1, "max_grad_norm": -1}),
        (classifier, classes, {"gradient_accumulation_steps": 4, "max_grad_norm": 0.01}),
        (
            classifier,
            classes,
            {"optim": "schedule_free_sgd", "eval_strategy": "steps", "eval_steps": 2, "eval_dataset": classes(8)},
        ),
        (with_lora, classes, {}),
    ],
    ids=["tokens", "smoothing", "clipping", "schedule-free", "lora"],
)
@pytest.mark.parametrize("options", [{}, SPLIT], ids=["whole", "split"])
def test_the_trainers_arguments_hold(tmp_path, model, data, arguments, options):
    schedules = compare(tmp_path, model, data(), options=options, **arguments)
    assert {each.microbatches > 1 for each in schedules} == {bool(options)}
    assert all(each.is_optimized for each in schedules)


def translator():
    sizes = {"vocab_size": 64, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0)
    return transformers.T5ForConditionalGeneration(config)


def translations(count):
    pairs = zip(classes(count), texts(count), strict=True)
    return [{**source, "labels": target["labels"].flip(0)[:9]} for source, target in pairs]


@pytest.mark.parametrize("options", [{}, SPLIT], ids=["whole", "split"])
def test_seq2seq(tmp_path, options):
    def make(kind):
        arguments = transformers.Seq2SeqTrainingArguments(tmp_path, **ARGUMENTS)
        return kind(translator(), arguments, train_dataset=translations(13))

    schedules = assert_trains_alike(transformers.Seq2SeqTrainer, make, options)
    assert all(each.computed < 1 and (each.microbatches > 1) == bool(options) for each in schedules)


@pytest.mark.parametrize("base", [Weighted, MakesItsOwn])
def test_a_loss_logs_once_per_batch(tmp_path, base):
    assert compare(tmp_path, classifier, classes(24), base, options=SPLIT)[-1].microbatches > 1


def test_a_forced_split_keeps_the_scale_of_a_summed_loss(tmp_path):
    class Remembers:
        def compute_loss(self, model, inputs, **kwargs):
            model.num_calls += 1
            return super().compute_loss(model, inputs, **kwargs)

    def counting():
        model = language_model()
        model.register_buffer("num_calls", torch.zeros(()))
        return model

    with pytest.warns(UserWarning, match="microbatches=2 was asked for"):
        assert compare(tmp_path, counting, texts(16), Remembers, options={"microbatches": 2})[0].microbatches == 2


class SecondBackward:
    def training_step(self, model, inputs, num_items_in_batch=None):
        loss = super().training_step(model, inputs, num_items_in_batch)
        self.accelerator.backward(self.compute_loss(model, inputs).square())
        return loss


def test_a_training_step_may_run_a_second_backward(tmp_path):
    assert compare(tmp_path, classifier, classes(16), SecondBackward, options=SPLIT)[0].microbatches > 1


def test_batch_norm_and_gradient_hooks_get_whole_batches(tmp_path):
    class Clamps(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            model.classifier.weight.register_hook(lambda gradient: gradient.clamp(min=0))

    assert "BatchNorm" in compare(tmp_path, Normalises, classes(16), options=SPLIT)[0].reason
    assert "hook" in compare(tmp_path, classifier, classes(16), options=SPLIT, callbacks=[Clamps()])[0].reason


@pytest.mark.parametrize("options", [{}, PREDICTED])
def test_bf16_casts_only_the_forward(tmp_path, options):
    seen = set()

    def loss(outputs, labels, num_items_in_batch=None):
        seen.add(
            (
                outputs.logits.dtype,
                torch.is_autocast_enabled("cpu"),
                torch.equal(outputs.logits, outputs.logits.bfloat16()),
            )
        )
        return torch.nn.functional.cross_entropy(outputs.logits, labels)

    made = trainer(WaveletTrainer, tmp_path, classifier(), classes(8), options=options, bf16=True, max_grad_norm=-1)
    made.compute_loss_func = loss
    made.train()
    casts_loss = getattr(made, "use_cpu_amp", False)  # as the Trainer of transformers 4.57 does on a CPU
    assert seen == {(torch.float32, casts_loss, True)}


@pytest.mark.parametrize("options", [{}, {"update": "delayed"}])
def test_the_optimizer_steps_once_per_update(tmp_path, options):
    steps, updates = [], []
    made = trainer(
        WaveletTrainer, tmp_path, classifier(), classes(16), options={**options, "after_update": updates.append}
    )
    made.create_optimizer().register_step_post_hook(lambda *_: steps.append(1))
    made.train()
    assert len(steps) == len(updates) == 4


def test_the_trainer_chooses_the_compiler(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(torch, "compile", lambda model, backend="inductor", **_: asked.append(backend) or model)
    compare(tmp_path, classifier, classes(8), torch_compile_backend="aot_eager")
    assert asked == ["aot_eager"] * 2


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"optim": "schedule_free_sgd"}, "schedule-free"),
        ({"optim": "lomo"}, "LOMO"),
        ({"torch_compile_backend": "eager"}, "torch_compile_backend"),
    ],
)
def test_an_asynchronous_rule_refuses_at_the_start(tmp_path, arguments, named):
    with pytest.raises(ValueError, match=named):
        trainer(WaveletTrainer, tmp_path, classifier(), classes(8), options=PREDICTED, **arguments).train()


class ChecksTimeout(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        assert self.trainer.engine.runtime.options.exchange.timeout == args.ddp_timeout


def on_ranks(folder):
    cost.MIN_WORK = 0
    # The Trainer of transformers 4.57 loads the optimizer's state to "cpu:0", which torch does not know.
    torch.serialization.register_package(0, lambda _: None, lambda storage, tag: storage if tag == "cpu:0" else None)
    assert compare(folder, language_model, texts(), options=SPLIT, gradient_accumulation_steps=2)[0].microbatches > 1
    assert compare(folder, classifier, classes(32), gradient_accumulation_steps=2)[0].computed < 1
    compare(folder, classifier, classes(32), SecondBackward)
    found = []
    for number, options in enumerate([{}, PREDICTED]):
        checks = ChecksTimeout()
        made = checks.trainer = trainer(
            WaveletTrainer,
            f"{folder}/{number}",
            language_model(0.1),
            texts(),
            options=options,
            callbacks=[checks],
            save_strategy="steps",
            save_steps=2,
        )
        made.train()
        resumed = trainer(WaveletTrainer, folder, language_model(0.1), texts())
        resumed.train(resume_from_checkpoint=f"{folder}/{number}/checkpoint-2")
        found.append(weights_of(made.model))
        assert torch.equal(found[-1], weights_of(resumed.model))
    torch.save(found, f"{folder}/{os.environ['RANK']}.pt")


@pytest.mark.distributed
def test_two_ranks_train_as_ddp_does_and_resume_bitwise(tmp_path):
    command(tmp_path, function=on_ranks)
    models.assert_same(*(torch.load(tmp_path / f"{rank}.pt") for rank in range(2)))
