"""Trains MiniLM as a CrossEncoder to tell whether two texts have one intent. Its argument is a file of `inputs`."""

import sys

from datasets import Dataset
from sentence_transformers.cross_encoder import CrossEncoder, CrossEncoderTrainer, CrossEncoderTrainingArguments
from sentence_transformers.cross_encoder.losses import BinaryCrossEntropyLoss

rows = list(Dataset.from_json(sys.argv[1]).shuffle(seed=0))
pairs = Dataset.from_list(
    [
        {"first": first["sentence"], "second": second["sentence"], "label": float(first["label"] == second["label"])}
        for first, second in zip(rows[::2], rows[1::2], strict=False)
    ]
)
model = CrossEncoder("cross-encoder/ms-marco-MiniLM-L6-v2", device="cpu")
arguments = CrossEncoderTrainingArguments("output", per_device_train_batch_size=16, use_cpu=True, report_to=[])
CrossEncoderTrainer(model, arguments, train_dataset=pairs, loss=BinaryCrossEntropyLoss(model)).train()
