"""How pretrained models run in bfloat16 where that is fast: ``python -m tests.stability.rows CSV``.

It prints the numbers of rows that MiniLM's layers get, and whether a LoRA job and a MiniLM that labels each token keep
their batches whole. The file is Banking77's training set, and ``gsm8k-test.jsonl`` must lie beside it. The processor is
taken to have AMX, so this runs on any machine.
"""

import itertools
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoModelForTokenClassification

import wavelet
from tests.stability.orders import MODEL, read_batches
from tests.support.processors import WITH_AMX, _replacing, imitate, rows_of_products
from wavelet.jobs import FineTuning, load
from wavelet.jobs.tokens import IGNORED

NUM_BATCHES, BATCH_SIZE = 300, 32
MAX_NUMBERS, MAX_ADDED = 24, 0.08
NUM_WHOLE_BATCHES = 4
"""Batches of different lengths, since the engine decides anew for each."""
NUM_TAGS = 9
"""As for the named entities of CoNLL-2003. The tags themselves do not change the schedule."""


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
            num_computed += next(number for number in reversed(rows) if number > BATCH_SIZE)  # of the real attempt
    added = num_computed / num_real - 1
    print(
        f"{len(numbers)} numbers of rows, with those of checks and audits, add {added:.1%} of work: {sorted(numbers)}"
    )
    return len(numbers) <= MAX_NUMBERS and added <= MAX_ADDED


def products_in_float32():
    """Compute bfloat16 products in float32. Without units, torch's own would take the LoRA job minutes for a batch."""

    def product(operator, *operands, **factors):
        left, right = operands[-2:]
        result = left.new_empty(*left.shape[:-1], right.size(-1), dtype=torch.promote_types(left.dtype, torch.float32))
        return operator(*(operand.to(result.dtype) for operand in operands), **factors, out=result).to(left.dtype)

    return _replacing({name: partial(product, getattr(torch.ops.aten, name).out) for name in ("mm", "addmm", "bmm")})


def stays_whole(title, model, loss, batches):
    counts = []
    with products_in_float32(), wavelet.Wavelet(model.train(), None, loss, autocast=torch.bfloat16) as engine:
        for batch in itertools.islice(batches, NUM_WHOLE_BATCHES):
            engine.backward(batch)
            model.zero_grad()
            counts.append(engine.schedule.microbatches)
        is_whole = set(counts) == {1}
        print(f"{title} {'stays whole' if is_whole else 'is split'}, with {counts} microbatches: {engine.schedule}")
    return is_whole


def lora_stays_whole(file):
    job = load("lora", fine_tuning=FineTuning(str(file.parent)))
    return stays_whole("The LoRA job", job.model, job.loss, job.loader)


def token_labelling_stays_whole(file):
    def with_tags(batch):
        return {**batch, "labels": (batch["input_ids"] % NUM_TAGS).masked_fill(batch["attention_mask"] == 0, IGNORED)}

    model = AutoModelForTokenClassification.from_pretrained(MODEL, num_labels=NUM_TAGS)
    batches = map(with_tags, read_batches(file, NUM_BATCHES, BATCH_SIZE))
    return stays_whole("A MiniLM that labels each token", model, own_loss, batches)


def main(file):
    imitate(pytest.MonkeyPatch(), **WITH_AMX)
    results = [check(file) for check in (has_few_numbers_of_rows, lora_stays_whole, token_labelling_stays_whole)]
    return not all(results)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
