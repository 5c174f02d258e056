"""The oracle of all training: plain PyTorch, no threads, one batch after the other, written from the definitions alone.

One model object evaluates every batch, so buffers and random numbers pass from batch to batch as in a plain loop.
Several ranks are played by one process too.
"""

import contextlib
import copy
import itertools
import math
from dataclasses import dataclass, field

import torch
from torch import nn

from wavelet.optimizers import optimizer_copy as optimizers
from wavelet.optimizers import optimizer_step

from .models import loss as cross_entropy_of


def added(lists):
    """The sum of lists of gradients, oldest first; a missing one counts as zero, unless all are missing."""
    total = None
    for one in lists:
        total = one if total is None else [
            b if a is None else a if b is None else a + b for a, b in zip(total, one, strict=True)
        ]  # fmt: skip
    return total


def divided(gradients, divisor):
    return [None if gradient is None else gradient / divisor for gradient in gradients]


def coarse_mean(ranks, shares, bucket_bytes=math.inf):
    """The mean over ranks that is good enough for a prediction: in whole steps, by the largest values of a chunk.

    Chunks have 256 elements of a bucket, which takes gradients until it has so many bytes, the last parameter's first.
    A missing one counts as zero.
    """
    found = [next((one for one in ones if one is not None), None) for ones in zip(*ranks, strict=True)]
    bucket = []
    for index in reversed(range(len(found))):
        if found[index] is not None:
            bucket.append(index)
        if bucket and (index == 0 or sum(found[i].nbytes for i in bucket) >= bucket_bytes):
            flats = [
                torch.cat([(torch.zeros_like(found[i]) if rank[i] is None else rank[i]).flatten() for i in bucket])
                for rank in ranks
            ]
            places = torch.cat([torch.full((found[i].numel(),), i) for i in bucket])
            for i in bucket:
                found[i] = _coarse_mean(flats, shares)[places == i].view_as(found[i])
            bucket = []
    return found


def _coarse_mean(flats, shares):
    chunks = [torch.cat([flat, torch.zeros(-len(flat) % 256)]).view(-1, 256) for flat in flats]
    bound = sum(chunk.abs().amax(1, keepdim=True) for chunk in chunks)
    steps = (7 if len(flats) <= 4 else 127) - math.ceil(len(flats) / 2)
    summed = sum(torch.round(chunk * (steps / bound.clamp(min=1e-30))) for chunk in chunks)
    return (summed * (bound / shares / steps)).flatten()[: len(flats[0])]


WHOLE_ROUNDS = ("predicted", "synchronous")


def taken_by(parts, samples):
    """For each part which samples it has: two in turn, as long as all have two, and then one in turn."""
    in_twos = samples // (2 * parts) * 2 * parts
    owners = torch.tensor([i // 2 % parts for i in range(in_twos)] + [i % parts for i in range(samples - in_twos)])
    return [owners == part for part in range(parts)]


class Serial:
    """An update rule, open to the test's hand between batches.

    Under the rules of `WHOLE_ROUNDS` a batch, which is a tuple of tensors there, is divided where a round needs it, and
    parts count by their samples.

    ``pairs`` holds every trajectory's parameters with their optimizer, ``copies`` every list of weights that exists.
    Modes and ``requires_grad`` are read from ``model``. ``scale`` is the state of a GradScaler;
    ``before_step(update, optimizer)`` may change rates, as a scheduler does.
    """

    def __init__(
        self, model, make_optimizer, *, rule, waves, loss=cross_entropy_of, accumulate=1, clip=None, resync=None,
        scale=None, before_step=None,
    ):  # fmt: skip
        # The default rule is the plain loop, with the fused optimizer kernel unless one wave was asked for.
        self.fused, waves = rule == "synchronous" and waves > 1, 1 if rule == "synchronous" else waves
        self.model, self.rule, self.waves, self.loss = copy.deepcopy(model), rule, waves, loss
        self.accumulate, self.clip, self.resync, self.before_step = accumulate, clip, resync, before_step
        self.live = list(self.model.parameters())
        start = [p.detach() for p in self.live]
        self.pairs = []
        for _ in range(waves if rule == "neighbour" else 1):
            parameters = [nn.Parameter(t.clone()) for t in start]
            self.pairs.append((parameters, make_optimizer(parameters)))
        num_seen = {"delayed": waves, "predicted": waves - 1}.get(rule, 0)
        self.seen = [[t.clone() for t in start] for _ in range(num_seen)]
        self.copies = [*(parameters for parameters, _ in self.pairs), *self.seen]
        self.trajectory = 0  # the newest
        self.scale, self._scales = scale, [scale["scale"]] * waves if scale else [1] * waves
        self._position, self._num_updates, self._own_updates = 0, 0, [0] * waves
        self._sums, self._window = {}, []
        self._shares, self._unit = 0, None
        self.num_ranks, self.bucket_bytes = 1, math.inf

    @property
    def newest(self):
        return self.pairs[self.trajectory]

    def step(self, batch):
        """Train a batch; gives its loss."""
        with self._threads():
            if self.rule not in WHOLE_ROUNDS:
                loss = self.fold(batch)
                self._update_all(self.advance())
                return loss
            parts = self.divide(batch)
            losses = []
            for part in parts:
                losses.append((len(part[0]) / self._unit_for(part), self.fold(part)))
                self._update_all(self.advance())
            if len(losses) == 1:
                return losses[0][1]
            return sum(share * loss for share, loss in losses) / sum(share for share, _ in losses)

    @property
    def size(self):
        """Parts in a round."""
        if self.rule in WHOLE_ROUNDS:
            return math.ceil(self.accumulate / self.waves) * self.waves
        return self.waves * self.accumulate

    def divide(self, batch):
        """The last batch of a round makes up for the parts that are missing."""
        if self._position != self.accumulate - 1 or self.size == self.accumulate:
            return [batch]
        parts = self.size - self.accumulate + 1
        return [tuple(tensor[part] for tensor in batch) for part in taken_by(parts, len(batch[0]))]

    def _unit_for(self, part):
        if self._position == 0:
            self._unit = len(part[0])
        return self._unit

    def close(self):
        """Update with what an open round has."""
        with self._threads():
            self._update_all(self.pending())
        self._position = 0

    @torch.no_grad()
    def flush(self):
        """Close the open round; then all that is there goes on from the newest."""
        with torch.enable_grad():
            self.close()
        self._window, (weights, optimizer) = [], self.newest
        for copied in self.copies:
            for tensor, newest in zip(copied, weights, strict=True):
                tensor.copy_(newest)
        for parameters, other in self.pairs:
            if other is not optimizer:
                other.state.clear()
                for mine, newest in zip(parameters, weights, strict=True):
                    if newest in optimizer.state:
                        other.state[mine] = copy.deepcopy(optimizer.state[newest])

    # In parts, for several ranks.

    def fold(self, batch, rank=0):
        """Add the gradient of a micro-batch to those for the coming update of its wave."""
        wave = self._position % self.waves
        weights = self.seen[wave] if wave < len(self.seen) else self.pairs[wave % len(self.pairs)][0]
        with torch.no_grad():
            for p, w in zip(self.live, weights, strict=True):
                p.copy_(w)
                p.grad = None
        value = self.loss(self.model, batch)
        counted = value
        if self.rule in WHOLE_ROUNDS:
            share = len(batch[0]) / self._unit_for(batch)
            self._shares += share
            counted = value if share == 1 else value * share
        (counted * self._scales[wave] if self.scale else counted).backward()
        gradients = [None if p.grad is None else p.grad.clone() for p in self.live]
        key = 0 if self.rule in WHOLE_ROUNDS else wave
        self._sums.setdefault(key, {}).setdefault(rank, []).append(divided(gradients, self._scales[wave]))
        return value.item()

    def advance(self):
        """Go to the next micro-batch; gives the waves that update now."""
        wave, size = self._position % self.waves, self.size
        self._position += 1
        updates = self._position == size if self.rule in WHOLE_ROUNDS else self._position > size - self.waves
        if self.rule == "predicted" and size > self._position > size - self.waves:
            self.predict(wave)
        self._position %= size
        return [0 if self.rule in WHOLE_ROUNDS else wave] if updates else []

    def pending(self):
        """The waves that still have micro-batches of an open round."""
        return sorted(self._sums)

    def update(self, wave):
        """One step with the mean of all micro-batches of all ranks."""
        ranks = self._sums.pop(wave, {})
        if not ranks:
            return
        self.trajectory = wave if self.rule == "neighbour" else 0
        total = added(added(lists) for _, lists in sorted(ranks.items()))
        mean = divided(total, self._shares if self.rule in WHOLE_ROUNDS else sum(map(len, ranks.values())))
        self._shares = 0
        finite = not self.scale or all(bool(g.isfinite().all()) for g in total if g is not None)
        if self.scale:
            own = [self.waves - 1] if self.rule == "predicted" else [wave]
            self._update_scale(own, finite)
        if self.rule == "neighbour":
            self._window = [*self._window, mean if finite else [None] * len(mean)][-self.waves :]
            mean = divided(added(self._window), self.waves)
        if finite:
            self._apply(mean)
        self._own_updates[wave] += 1
        if self.rule == "neighbour" and self.resync and self._own_updates[wave] % self.resync == 0:
            _average(self.pairs[wave], self.pairs[wave - 1])

    def predict(self, wave):
        """Under ``predicted``: ``wave`` goes on where a step with the round's mean so far would lead."""
        ranks = [added(lists) for _, lists in sorted(self._sums[0].items())]
        ranks += [[None] * len(self.live)] * (self.num_ranks - len(ranks))
        alone = self.num_ranks == 1
        mean = divided(ranks[0], self._shares) if alone else coarse_mean(ranks, self._shares, self.bucket_bytes)
        weights, optimizer = self.pairs[0]
        theirs = {id(p): p for p in weights}  # which a copy of the optimizer goes on holding
        before = [p.detach().clone() for p in weights], copy.deepcopy(vars(optimizer), theirs)
        if type(optimizer) in optimizers.FUSED_ON_CPU:  # quicker, and good enough
            for group in optimizer.param_groups:
                group["fused"] = not (group["foreach"] or torch.is_tensor(group["lr"]))
        if not self.scale or all(bool(g.isfinite().all()) for g in mean if g is not None):
            self._apply(mean, counts=False)
        self.seen[wave][:] = [p.detach().clone() for p in weights]
        with torch.no_grad():
            for p, old in zip(weights, before[0], strict=True):
                p.copy_(old)
        vars(optimizer).update(before[1])
        if self.scale:
            self._scales[wave] = self.scale["scale"]

    def see(self, wave):
        """Under ``delayed``: the next batch of ``wave`` is evaluated at the weights that are the newest now."""
        if self.rule == "delayed":
            self.seen[wave][:] = [p.detach().clone() for p in self.pairs[0][0]]

    def _update_all(self, waves):
        for wave in waves:
            self.update(wave)
            self.see(wave)

    def _apply(self, mean, *, counts=True):
        parameters, optimizer = self.newest
        if self.before_step is not None:
            self.before_step(self._num_updates, optimizer)
        for p, live, gradient in zip(parameters, self.live, mean, strict=True):
            used = gradient is not None and (live.requires_grad or self.rule in WHOLE_ROUNDS)
            p.grad = gradient.clone() if used else None
        if self.clip is not None:
            nn.utils.clip_grad_norm_(parameters, self.clip)
        if self.fused and type(optimizer) in optimizer_step.FUSED:
            for group in optimizer.param_groups:
                if group["fused"] is None and group["foreach"] is None and not torch.is_tensor(group["lr"]):
                    group["fused"] = True
        optimizer.step()
        self._num_updates += counts

    def _update_scale(self, waves, finite):
        state = self.scale
        state["_growth_tracker"] = state["_growth_tracker"] + 1 if finite else 0
        if not finite:
            state["scale"] *= state["backoff_factor"]
        elif state["_growth_tracker"] == state["growth_interval"]:
            state["scale"] *= state["growth_factor"]
            state["_growth_tracker"] = 0
        for k in waves:
            self._scales[k] = state["scale"]

    @contextlib.contextmanager
    def _threads(self):
        """As many as a wave has: sums depend on it in the last bit."""
        threads = torch.get_num_threads()
        torch.set_num_threads(max(1, threads // self.waves))
        try:
            yield
        finally:
            torch.set_num_threads(threads)


@torch.no_grad()
def _average(mine, other):
    for p, q in zip(mine[0], other[0], strict=True):
        state, others = mine[1].state.get(p, {}), other[1].state.get(q, {})
        for name, value in state.items():
            if torch.is_tensor(value) and value.dim() > 0 and torch.is_tensor(others.get(name)):
                value.copy_((value + others[name]) / 2)
        p.copy_((p + q) / 2)


@dataclass
class Trained:
    losses: list = field(default_factory=list)
    weights: list = field(default_factory=list)
    buffers: list = field(default_factory=list)
    rng: object = None


def train(model, make_optimizer, loss, batches, *, flush=True, **rule):
    """What training ``model``, which is not changed, gives; ``make_optimizer(parameters)`` in the model's order."""
    serial = Serial(model, make_optimizer, loss=loss, **rule)
    losses = [serial.step(batch) for batch in batches]
    if flush:
        serial.close()
    weights = [p.detach().clone() for p in serial.newest[0]]
    return Trained(losses, weights, [b.clone() for b in serial.model.buffers()], torch.get_rng_state())


def train_ranks(model, make_optimizer, loss, batches_of_ranks, *, bucket_bytes=math.inf, **rule):
    """Weights after all ranks have trained their batches together; a rank that has run out gives nothing."""
    serial = Serial(model, make_optimizer, loss=loss, **rule)
    serial.num_ranks, serial.bucket_bytes = len(batches_of_ranks), bucket_bytes
    for number in range(max(map(len, batches_of_ranks))):
        divide = serial.divide if serial.rule in WHOLE_ROUNDS else lambda batch: [batch]
        parts = [divide(batches[number]) if number < len(batches) else [] for batches in batches_of_ranks]
        for together in itertools.zip_longest(*parts):
            for rank, part in enumerate(together):
                if part is not None:
                    serial.fold(part, rank)
            serial._update_all(serial.advance())
    serial._update_all(serial.pending())
    return [p.detach().clone() for p in serial.newest[0]]
