"""Giving all ranks about the same work when samples differ in length, as DFLOP does (An et al., 2026).

torchrun --nproc-per-node 2 examples/balanced_batches.py

Each update waits for the rank with the most tokens. This counts the tokens of that rank over one epoch, with torch's
sampler and with Wavelet's. To train with either, pass it to a DataLoader as its batch_sampler.
"""

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DistributedSampler

import wavelet

BATCH_SIZE = 8

dist.init_process_group("gloo")
torch.manual_seed(0)
lengths = torch.empty(1024).log_normal_(4, 1).ceil()
samplers = {
    "DistributedSampler": BatchSampler(DistributedSampler(lengths), BATCH_SIZE, drop_last=False),
    "BalancedBatches": wavelet.BalancedBatches(lengths.tolist(), BATCH_SIZE),
}
for name, sampler in samplers.items():
    tokens = torch.stack([lengths[samples].sum() for samples in sampler])
    dist.all_reduce(tokens, dist.ReduceOp.MAX)
    if dist.get_rank() == 0:
        print(f"{name}: the updates wait for {tokens.sum():.0f} tokens")
dist.destroy_process_group()
