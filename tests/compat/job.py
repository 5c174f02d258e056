"""The job that every recorded program trains. The recordings depend on it, so it must not change."""

import torch
from torch import nn

import wavelet


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def build(seed, batch_norm=False, plain_sgd=False, rank=0):
    torch.manual_seed(seed + 10 * rank)
    norm = [nn.BatchNorm1d(8)] if batch_norm else []
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), *norm, nn.Dropout(0.2), nn.Linear(8, 2))
    optimizer = (torch.optim.SGD if plain_sgd else torch.optim.Adam)(model.parameters(), lr=0.01)
    inputs = torch.randn(5, 12, 6, generator=torch.Generator().manual_seed(rank))
    data = [(x, x[:, :2] * x[:, 2:4]) for x in inputs]
    return wavelet.Job(model, optimizer, loss, data, samples_per_batch=12)


def job(seed=0):
    return build(seed)
