"""Fine-tunes MiniLM on padded texts, with the plain loop and with Wavelet. Their losses differ by dropout's masks."""

import copy

import timing
import torch

import wavelet

given = timing.options(__doc__, model="sentence-transformers/all-MiniLM-L6-v2", batch_size=32, steps=24)
model, batches = timing.docstring_classifier(given.model, given.batch_size, given.steps)
twin = copy.deepcopy(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-4)


def loss(model, batch):
    return model(**batch).loss


def plain_step(batch):
    value = loss(model, batch)
    value.backward()
    optimizer.step()
    optimizer.zero_grad()
    return value.item()


with wavelet.Wavelet(twin, torch.optim.AdamW(twin.parameters(), lr=2e-4), loss) as engine:
    timing.compare(plain_step, lambda batch: engine.step(batch).loss, batches)
print(engine.schedule)
