"""How pretrained models run in bfloat16 where that is fast: ``python -m tests.stability.rows CSV``.

It prints the numbers of rows that MiniLM's layers get. The file is Banking77's training set. The processor is taken to
have AMX, so this runs on any machine.
"""

import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification

import wavelet
from tests.stability.orders import MODEL, read_batches
from tests.support.processors import WITH_AMX, imitate, rows_of_products

NUM_BATCHES, BATCH_SIZE = 300, 32
MAX_NUMBERS, MAX_ADDED = 24, 0.08


def own_loss(model, batch):
    return model(**batch).loss


def has_few_numbers_of_rows(file):
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=77)
    numbers, num_real, num_computed = set(), 0, 0
    with wavelet.Wavelet(model.train(), None, own_loss, autocast=torch.bfloat16) as engine:
        for batch in read_batches(file, NUM_BATCHES, BATCH_SIZE):
            with rows_of_products() as rows:
                engine.backward(batch)
            model.zero_grad()
            numbers.update(rows)
            num_real += int(batch["attention_mask"].sum())
            num_computed += next(number for number in reversed(rows) if number > BATCH_SIZE)
    added = num_computed / num_real - 1
    print(f"{len(numbers)} numbers of rows add {added:.1%} of work: {sorted(numbers)}")
    return len(numbers) <= MAX_NUMBERS and added <= MAX_ADDED


def main(file):
    imitate(pytest.MonkeyPatch(), **WITH_AMX)
    return not has_few_numbers_of_rows(file)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
