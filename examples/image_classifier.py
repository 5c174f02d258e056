"""Fine-tunes ResNet-18 on handwritten digits, with the plain loop and with Wavelet."""

import copy

import timing
import torch
from sklearn.datasets import load_digits
from transformers import AutoModelForImageClassification

import wavelet

PIXELS, WHITE = 128, 16

given = timing.options(__doc__, model="microsoft/resnet-18", batch_size=16, steps=36)
model = AutoModelForImageClassification.from_pretrained(given.model, num_labels=10, ignore_mismatched_sizes=True)
twin = copy.deepcopy(model.train())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)


def batches():
    digits = load_digits()
    images, labels = torch.tensor(digits.images).float() / WHITE, torch.tensor(digits.target)
    for rows in torch.randint(len(labels), (given.steps, given.batch_size)):
        grey = torch.nn.functional.interpolate(images[rows, None], PIXELS, mode="bilinear")
        yield {"pixel_values": grey.repeat(1, 3, 1, 1), "labels": labels[rows]}


def loss(model, batch):
    return model(**batch).loss


def plain_step(batch):
    value = loss(model, batch)
    value.backward()
    optimizer.step()
    optimizer.zero_grad()
    return value.item()


with wavelet.Wavelet(twin, torch.optim.AdamW(twin.parameters(), lr=1e-4), loss) as engine:
    timing.compare(plain_step, lambda batch: engine.step(batch).loss, batches())
print(engine.schedule)
