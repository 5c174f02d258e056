"""Trains a ResNet-18 on handwritten digits with the paper's rule: torchrun --nproc-per-node 2 examples/paper_rule.py

Each rank has two waves, and one sends its gradient while the other computes. That pays between hosts whose all-reduce
takes about as long as a batch, and not between two ranks of one machine.
"""

import argparse
from collections.abc import Iterator

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import Tensor, nn
from transformers import ResNetConfig, ResNetForImageClassification

import wavelet

BATCH_SIZE, PIXELS = 16, 64  # enough work for the kernels to pay
WHITE = 16  # the largest value in the digits


def batches(count: int) -> Iterator[dict[str, Tensor]]:
    digits = load_digits()
    images, labels = torch.tensor(digits.images).float() / WHITE, torch.tensor(digits.target)
    generator = torch.Generator().manual_seed(dist.get_rank())  # each rank draws batches of its own
    for rows in torch.randint(len(labels), (count, BATCH_SIZE), generator=generator):
        grey = nn.functional.interpolate(images[rows, None], PIXELS, mode="bilinear")
        yield {"pixel_values": grey.repeat(1, 3, 1, 1), "labels": labels[rows]}


def loss(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    return model(**batch).loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=30, help="batches on each rank (30)")
    given = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    config = ResNetConfig(layer_type="basic", depths=[2, 2, 2, 2], hidden_sizes=[64, 128, 256, 512], num_labels=10)
    model = ResNetForImageClassification(config)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    with wavelet.Wavelet(model, optimizer, loss, update="neighbour", waves=2) as engine:
        for number, batch in enumerate(batches(given.steps)):
            step = engine.step(batch)  # returns before the gradient has arrived
            if dist.get_rank() == 0:
                print(f"batch {number}: loss {step.loss:.3f}")
    if dist.get_rank() == 0:
        print(engine.schedule)
        print("overlap:", engine.schedule.overlap)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
