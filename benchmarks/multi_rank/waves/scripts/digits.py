"""Pretrained ResNet-50, and scikit-learn's digits at 128 pixels."""

import torch
from sklearn.datasets import load_digits
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from transformers import AutoModelForImageClassification

BATCH_SIZE = 16


def network() -> torch.nn.Module:
    torch.manual_seed(0)
    options = {"num_labels": 10, "ignore_mismatched_sizes": True}
    return AutoModelForImageClassification.from_pretrained("microsoft/resnet-50", **options).train()


def loader() -> DataLoader:
    digits = load_digits()
    pixels = F.interpolate(torch.tensor(digits.images).float()[:, None] / 8 - 1, 128, mode="bilinear")
    images = TensorDataset(pixels.expand(-1, 3, -1, -1), torch.tensor(digits.target))
    return DataLoader(images, BATCH_SIZE, sampler=DistributedSampler(images))
