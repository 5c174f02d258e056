"""Fine-tunes MiniLM on Banking77 with the Trainer. Its arguments are DATA OUTPUT."""

import sys
from pathlib import Path

import clock
import pandas
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

MODEL = "sentence-transformers/all-MiniLM-L6-v2"


class Ticking(TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        clock.tick()


data, output = map(Path, sys.argv[1:3])
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(MODEL)
table = pandas.read_csv(data / "banking77-train.csv").sample(2048, random_state=0)
labels, _ = pandas.factorize(table["category"])
texts = [{**tokenizer(text), "label": int(label)} for text, label in zip(table["text"], labels, strict=True)]

model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=77)
arguments = TrainingArguments(
    str(output),
    max_steps=clock.NUM_STEPS,
    learning_rate=3e-4,
    per_device_train_batch_size=32,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
)
trainer = Trainer(model, arguments, train_dataset=texts, processing_class=tokenizer, callbacks=[Ticking()])
clock.save(output, trainer.train().training_loss, model.parameters())
