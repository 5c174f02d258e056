"""Does the work of one way into Wavelet, with or without it. Its arguments are WAY MODEL DATA OUTPUT [--wavelet].

DATA is a CSV file of texts and labels, and MODEL is a classifier for them. The ways ``run``, ``train``, ``evaluate``
and ``predict`` have no form with Wavelet here, since that is a command.
"""

import csv
import sys
from pathlib import Path

import torch
import transformers
from torch.utils.data import DataLoader

BATCH_SIZE, RATE = 32, 5e-5
way, source, data, output = sys.argv[1:5]
with_wavelet = "--wavelet" in sys.argv
if with_wavelet:
    import wavelet

transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained(source)
model = transformers.AutoModelForSequenceClassification.from_pretrained(source)
with Path(data).open(newline="", encoding="utf-8") as file:
    rows = list(csv.DictReader(file))
samples = [{**tokenizer(row["text"], truncation=True), "labels": model.config.label2id[row["label"]]} for row in rows]
collate = transformers.DataCollatorWithPadding(tokenizer)


def batches_of(part: list[dict], *, shuffle: bool = False) -> DataLoader:
    return DataLoader(part, BATCH_SIZE, shuffle, collate_fn=collate)


def loss_of(model: torch.nn.Module, batch: dict) -> torch.Tensor:
    return model(**batch).loss


def own_loop(part: list[dict] = samples) -> None:
    if with_wavelet:
        wavelet.optimize(model)
    optimizer = torch.optim.AdamW(model.train().parameters(), RATE)
    for batch in batches_of(part, shuffle=True):
        loss_of(model, batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


def engine() -> None:
    if not with_wavelet:
        own_loop()
        return
    optimizer = torch.optim.AdamW(model.train().parameters(), RATE)
    with wavelet.Wavelet(model, optimizer, loss_of, clip_grad_norm=1.0) as engine:
        for batch in batches_of(samples, shuffle=True):
            engine.step(batch)


@torch.no_grad()
def evaluation(part: list[dict] = samples) -> None:
    evaluate = wavelet.Evaluator(model, loss_of) if with_wavelet else lambda batch: loss_of(model, batch)
    model.eval()
    print(sum(evaluate(batch).item() * len(batch["labels"]) for batch in batches_of(part)) / len(part))


def trainer() -> None:
    if with_wavelet:
        from wavelet.integrations.transformers import WaveletTrainer as Trainer
    else:
        from transformers import Trainer

    arguments = transformers.TrainingArguments(
        output,
        num_train_epochs=1,
        per_device_train_batch_size=BATCH_SIZE,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
    )
    Trainer(model, arguments, collate, samples).train()


def lightning() -> None:
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch: dict, _: int) -> torch.Tensor:
            return loss_of(self.model, batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), RATE)

    options = {"logger": False, "enable_checkpointing": False, "gradient_clip_val": 1.0}
    if with_wavelet:
        from wavelet.integrations.lightning import WaveletStrategy

        options["strategy"] = WaveletStrategy()
    module = Module()
    module.model = model.train()
    Trainer(accelerator="cpu", max_epochs=1, **options).fit(module, batches_of(samples, shuffle=True))


def train() -> None:
    """Hold a tenth out, validate before and after one epoch, and save the model, as ``wavelet train`` does."""
    num_held_out = len(samples) // 10
    evaluation(samples[:num_held_out])
    own_loop(samples[num_held_out:])
    evaluation(samples[:num_held_out])
    model.save_pretrained(output)
    tokenizer.save_pretrained(output)


@torch.no_grad()
def predict() -> None:
    logits = torch.cat([model(**batch).logits for batch in batches_of(samples)])
    scores, classes = logits.softmax(-1).max(-1)
    labels = map(model.config.id2label.get, classes.tolist())
    csv.writer(sys.stdout).writerows(zip((row["text"] for row in rows), labels, scores.tolist(), strict=True))


WAYS = {"optimize": own_loop, "run": own_loop, "evaluator": evaluation, "evaluate": evaluation}
(WAYS | {function.__name__: function for function in (engine, trainer, lightning, train, predict)})[way]()
