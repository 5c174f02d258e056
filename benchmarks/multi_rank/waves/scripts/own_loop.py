"""Fine-tunes ResNet-50 under DDP in a loop of its own. Its arguments are DATA OUTPUT."""

import itertools
import sys
from pathlib import Path

import clock
import digits
import torch
import torch.distributed as dist
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(digits.network())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100)

for images, labels in itertools.islice(digits.loader(), clock.NUM_STEPS):
    loss = F.cross_entropy(model(images).logits, labels)
    optimizer.zero_grad()
    loss.backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 5.0)
    optimizer.step()
    scheduler.step()
    print(f"loss {loss.item():.3f}, norm {norm.item():.3f}")
    clock.tick()

clock.save(Path(sys.argv[2]), loss.item(), model.parameters())
dist.destroy_process_group()
