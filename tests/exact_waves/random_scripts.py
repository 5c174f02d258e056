"""Random scripts on two ranks, with the waves and under plain DDP.

``python -m tests.exact_waves.random_scripts FIRST LAST`` compares those of a range of seeds.
"""

import importlib
import inspect
import random
import sys
import traceback
import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import torch
from torch import nn, optim
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange import ranks
from wavelet.exact_waves import ddp_hook
from wavelet.exchange.sync import rows
from wavelet.exchange.transport import halves

from .scenarios import LateTransfer, Marked

NUM_STEPS = 7
SWITCHES = "gradient_as_bucket_view", "batched_grad_copy", "lazy_bucket_allocation"
OPTIMIZERS = [
    optim.SGD,
    partial(optim.SGD, momentum=0.9, nesterov=True, foreach=True),
    partial(optim.SGD, momentum=0.5, weight_decay=0.1),
    partial(optim.Adam, amsgrad=True),
    partial(optim.AdamW, foreach=True),
    partial(optim.RMSprop, momentum=0.5, centered=True),
    *(optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam, optim.Adagrad, optim.Adadelta, optim.Adafactor, optim.ASGD),
]
HABITS = "clips", "accumulates", "keeps views", "logs on one rank", "wraps a weight", "adds state", "sets a gradient"
HABITS_THAT_WAIT = {"keeps views", "logs on one rank", "wraps a weight", "has a subclass"}


def with_random_layout(weight, choices):
    """Return the same values with the dimensions in any order in memory, and sometimes with gaps."""
    order = choices.sample(range(weight.dim()), weight.dim())
    gap = choices.choice([1, 1, 1, 2])
    strides, stride = [0] * weight.dim(), gap
    for dim in order:
        strides[dim], stride = stride, stride * weight.size(dim)
    return torch.empty_strided(weight.shape, strides, dtype=weight.dtype).copy_(weight)


class Model(nn.Module):
    """In float64, so that rounding stays far below any fault."""

    def __init__(self, choices, *, has_unused):
        super().__init__()
        width, kernel = choices.choice([1, 2, 5]), choices.choice([1, 3])
        self.words = nn.Embedding(30, 4)
        self.convolution = nn.Conv2d(3, 3 * width, kernel, padding=kernel // 2, groups=choices.choice([1, 3]))
        self.norm = choices.choice([nn.BatchNorm2d(3 * width), nn.Identity()])
        self.mixers = nn.ModuleList(nn.Linear(4, 4, bias=choices.random() < 0.7) for _ in range(choices.randint(1, 4)))
        self.head = nn.Linear(4, choices.choice([1, 30]))
        self.spare = nn.Parameter(torch.ones(2, 3), requires_grad=has_unused)
        self.double()
        for weight in self.parameters():
            weight.data = with_random_layout(weight.data, choices)
        if self.head.out_features == 30 and choices.random() < 0.5:
            self.head.weight = self.words.weight
        self.convolution.requires_grad_(choices.random() < 0.8)

    def forward(self, ids, num_skipped):
        # Just before BatchNorm, a bias would have only rounding for a gradient, which Adafactor scales up to a step.
        hidden = self.norm(self.convolution(self.words(ids)).tanh())
        for mixer in self.mixers[num_skipped:]:
            hidden = mixer(hidden).tanh()
        return (self.head(hidden) - 1).square().mean()


class Script:
    """The seed decides the same on all ranks."""

    def __init__(self, seed, rank):
        choices, self.rank = random.Random(seed), rank
        torch.manual_seed(seed)
        known = inspect.signature(DistributedDataParallel.__init__).parameters
        self.options = {name: True for name in SWITCHES if choices.random() < 0.4 and name in known}
        self.options |= choices.choice([{}, {}, {"find_unused_parameters": True}, {"static_graph": True}])
        self.options["bucket_cap_mb"] = choices.choice([1e-5, 5e-4, 25])
        self.habits = {habit for habit in (*HABITS, "has a subclass") if choices.random() < 0.25}
        if "static_graph" in self.options:  # whose first backward must exchange
            self.habits.discard("accumulates")
        self.model = Model(choices, has_unused=bool({"find_unused_parameters", "static_graph"} & {*self.options}))
        if "has a subclass" in self.habits:
            self.model.head.bias = Marked(self.model.head.bias.data)
        self.wrapper = DistributedDataParallel(self.model, **self.options)
        self.weights = [weight for weight in self.model.parameters() if weight is not self.model.spare]
        cut = choices.randrange(1, len(self.weights))
        self.optimizers = [
            choices.choice(OPTIMIZERS)(part, lr=0.01) for part in (self.weights[:cut], self.weights[cut:])
        ]
        self.sets_to_none = choices.random() < 0.5
        self.seen, self.kept = [], []

    def __str__(self):
        kinds = [type(optimizer).__name__ for optimizer in self.optimizers]
        return f"{self.options}, {sorted(self.habits)}, {kinds}, set_to_none={self.sets_to_none}"

    def gradients(self):
        return [weight.grad for weight in self.weights if weight.grad is not None]

    def backward(self, step):
        ids = torch.randint(30, (3, 3, 2), generator=torch.Generator().manual_seed(10 * step + self.rank))
        self.wrapper(ids, (step + self.rank) % 3 if "find_unused_parameters" in self.options else 0).backward()

    def step(self, step):
        if "sets a gradient" in self.habits:
            self.model.spare.grad = torch.full_like(self.model.spare, self.rank + step)
        for is_last in (False, True) if "accumulates" in self.habits else (True,):
            with nullcontext() if is_last else self.wrapper.no_sync():
                self.backward(step + 100 * is_last)
        if "keeps views" in self.habits:
            self.kept = [gradient[:1] for gradient in self.gradients()[::2]] if step == 2 else self.kept
            self.seen += (view.mul_(0.5).clone() for view in self.kept)
        if "logs on one rank" in self.habits and self.rank == step % 2:
            self.seen.append(self.gradients()[step % len(self.gradients())].clone())
        if "clips" in self.habits:
            self.seen.append(nn.utils.clip_grad_norm_(self.weights, 0.3))
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad(self.sets_to_none)
            for state in optimizer.state.values() if "adds state" in self.habits and step == 1 else ():
                state["own"] = torch.ones(1)
        if "wraps a weight" in self.habits:
            self.seen.append(nn.Parameter(self.weights[0]).detach().clone())


def train(seed, rank, *, with_waves):
    script = Script(seed, rank)
    with (
        mock.patch.object(halves, "Transfer", LateTransfer),
        mock.patch.object(ddp_hook, "LEAST_BYTES", 0),
        mock.patch.object(rows, "MIN_BYTES", rows.MIN_BYTES * (seed % 2)),
        warnings.catch_warnings(action="ignore"),
    ):
        wavelet.optimize(script.model, waves=with_waves)
        for step in range(NUM_STEPS):
            script.step(step)
        counts = wavelet.savings(script.model).waves
        wavelet.unoptimize(script.model)
    states = [optimizer.state_dict()["state"] for optimizer in script.optimizers]
    results = [weight.detach() for weight in script.weights], states, script.seen, script.model.spare.grad
    return results, counts, str(script), bool(script.habits & HABITS_THAT_WAIT)


def train_both(rank, size, seed):
    torch.set_num_threads(1)
    try:
        return train(seed, rank, with_waves=False)[0], *train(seed, rank, with_waves=True)
    except Exception as error:
        error.add_note(f"in the script of seed {seed}")
        raise


def faults(seeds):
    """Return a text for each script that differs from DDP or between the ranks, or overlaps less than it should."""
    found = []
    for seed, results in zip(seeds, ranks.run_all(train_both, 2, [(seed,) for seed in seeds]), strict=True):
        first_weights = results[0][1][0]
        for wanted, with_waves, counts, description, may_wait in results:
            try:
                torch.testing.assert_close(with_waves, wanted, rtol=1e-5, atol=1e-7)
                torch.testing.assert_close(with_waves[0], first_weights, rtol=0, atol=0)
                assert counts.overlapped + counts.missed.total() == NUM_STEPS - 1, counts
                assert may_wait or counts.overlapped >= NUM_STEPS - 4, counts  # a layer's state may be new until step 3
            except AssertionError as error:
                found.append(f"seed {seed}, {description}: {''.join(traceback.format_exception_only(error))}")
                break
    return found


if __name__ == "__main__":
    named = importlib.import_module(__spec__.name)  # the ranks import their function by its module's name
    first, last = map(int, sys.argv[1:])
    texts = named.faults(range(first, last))
    print(*texts, f"{len(texts)} of {last - first} scripts have a fault", sep="\n")
    sys.exit(bool(texts))
