"""Fine-tunes MiniLM on Banking77 in a loop of its own. Its arguments are DATA OUTPUT [--bf16]."""

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from torch.utils.data import DataLoader
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    DataCollatorWithPadding,
    get_linear_schedule_with_warmup,
    set_seed,
)

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
EPOCHS = 2
data, output = map(Path, sys.argv[1:3])
autocast = torch.autocast("cpu", enabled="--bf16" in sys.argv)
set_seed(0)

tokenizer = AutoTokenizer.from_pretrained(MODEL)
texts = Dataset.from_csv(str(data / "banking77-train.csv"), cache_dir=str(output))
texts = texts.class_encode_column("category").rename_column("category", "label")
texts = texts.train_test_split(train_size=4096, test_size=1408, seed=0)
texts = texts.map(lambda rows: tokenizer(rows["text"], truncation=True), batched=True, remove_columns="text")
collate = DataCollatorWithPadding(tokenizer)
training = DataLoader(texts["train"], batch_size=32, shuffle=True, collate_fn=collate)
testing = DataLoader(texts["test"], batch_size=32, collate_fn=collate)

model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=77)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
scheduler = get_linear_schedule_with_warmup(optimizer, 0, EPOCHS * len(training))
for _ in range(EPOCHS):
    model.train()
    for batch in training:
        with autocast:
            loss = model(**batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    model.eval()
    total_loss = num_correct = 0
    for batch in testing:
        with torch.no_grad(), autocast:
            result = model(**batch)
        total_loss += result.loss.item() * len(batch["labels"])
        num_correct += (result.logits.argmax(-1) == batch["labels"]).sum().item()

model.save_pretrained(output)
metrics = {"loss": total_loss / len(texts["test"]), "accuracy": num_correct / len(texts["test"])}
(output / "metrics.json").write_text(json.dumps(metrics))
