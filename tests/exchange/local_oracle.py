"""A serial reference for strategies with local updates, in which one process simulates all ranks in turn.

Written from the definitions: a rank updates its waves by the update rule with its own gradients; after an update of
trajectory t (and before it, for layer-wise mixing) a *mixer* may write the weights of trajectory t of all ranks.
"""

import torch

from tests.support.oracle import Serial


class Rank(Serial):
    """One rank, with its batches."""

    def __init__(self, model, make_optimizer, loss, batches, **rule):
        super().__init__(model, make_optimizer, loss=loss, **rule)
        self.batches = list(batches)

    def weights(self, trajectory):
        return self.pairs[trajectory][0]


def train(ranks, mixer):
    """Let all ranks train to their ends and close; gives each one's newest weights.

    ``mixer.before(t, ranks, live)`` and ``mixer.after(t, ranks, live)`` are called around the updates of trajectory t
    of all ranks that have one, ``live`` being those; ``mixer.close(t, ranks)`` at the end. All ranks have a batch for
    an update together, or those without one have none any more.
    """
    longest = max(len(rank.batches) for rank in ranks)
    for number in range(longest):
        live = []
        for rank in ranks:
            if number < len(rank.batches):
                rank.fold(rank.batches[number])
                for wave in rank.advance():  # none or one
                    live.append((rank, wave))
        if live:
            _update(ranks, [rank for rank, _ in live], live[0][1], mixer)
        for rank in ranks:
            if number + 1 == len(rank.batches) and rank.pending():
                assert len({len(other.batches) for other in ranks}) == 1, "an open round needs even ranks here"
    for wave in ranks[0].pending():
        _update(ranks, ranks, wave, mixer)
    newest = ranks[0].trajectory
    for trajectory in range(len(ranks[0].pairs)):
        mixer.close(trajectory, ranks)
    return [[p.detach().clone() for p in rank.weights(newest)] for rank in ranks]


def _update(ranks, live, wave, mixer):
    trajectory = wave if ranks[0].rule == "neighbour" else 0
    mixer.before(trajectory, ranks, live)
    for rank in live:
        rank.update(wave)
    mixer.after(trajectory, ranks, live)
    for rank in live:
        rank.see(wave)


class Mean:
    """Every ``period`` updates of a trajectory the mean, weighted, over the ranks that have something new."""

    def __init__(self, ranks, period, weights=None, warm=0):
        self.period = period if callable(period) else lambda number: period
        self.weights = weights or [1.0] * len(ranks)
        self.phase, self.number = {}, {}
        self.fresh = {}

    def before(self, trajectory, ranks, live):
        pass

    def after(self, trajectory, ranks, live):
        for rank in live:
            self.fresh[trajectory, id(rank)] = True
        number = self.number.setdefault(trajectory, 0)
        self.phase[trajectory] = self.phase.get(trajectory, 0) + 1
        if self.phase[trajectory] == self.period(number):
            self.phase[trajectory], self.number[trajectory] = 0, number + 1
            self.mix(trajectory, ranks)

    def close(self, trajectory, ranks):
        if any(self.fresh.get((trajectory, id(rank))) for rank in ranks):
            self.mix(trajectory, ranks, closes=True)
        else:
            self.left_open(trajectory, ranks)

    def left_open(self, trajectory, ranks):
        pass

    @torch.no_grad()
    def mix(self, trajectory, ranks, closes=False):
        shares = [w if self.fresh.pop((trajectory, id(rank)), False) else 0.0
                  for rank, w in zip(ranks, self.weights, strict=True)]  # fmt: skip
        means = []
        for parts in zip(*(rank.weights(trajectory) for rank in ranks), strict=True):
            total = sum((part * share for part, share in zip(parts, shares, strict=True) if share), torch.zeros(()))
            means.append(total / sum(shares))
        self.write(trajectory, ranks, means, closes)

    def write(self, trajectory, ranks, means, closes):
        for rank in ranks:
            for p, mean in zip(rank.weights(trajectory), means, strict=True):
                p.copy_(mean)


class BlockMomentum(Mean):
    """BMUF: G = mean − start, Δ = mΔ + ζG, W = W + Δ; Nesterov's start is W + mΔ, but not after a close."""

    def __init__(self, ranks, period, m, zeta, nesterov):
        super().__init__(ranks, period)
        self.m, self.zeta, self.nesterov = m, zeta, nesterov
        self.model = {t: [p.detach().clone() for p in ranks[0].weights(t)] for t in range(len(ranks[0].pairs))}
        self.start = {t: [w.clone() for w in model] for t, model in self.model.items()}
        self.change = {t: [torch.zeros_like(w) for w in model] for t, model in self.model.items()}

    def write(self, trajectory, ranks, means, closes):
        model, change, start = self.model[trajectory], self.change[trajectory], self.start[trajectory]
        for index, mean in enumerate(means):
            change[index] = torch.add(self.m * change[index], mean - start[index], alpha=self.zeta)  # rounds once
            model[index] = model[index] + change[index]
            ahead = self.nesterov and not closes
            start[index] = torch.add(model[index], change[index], alpha=self.m) if ahead else model[index]
        super().write(trajectory, ranks, start, closes)

    @torch.no_grad()
    def left_open(self, trajectory, ranks):
        super().write(trajectory, ranks, self.model[trajectory], True)


class Outer(Mean):
    """DiLoCo: Δ = start − mean, m = βm + Δ, start = start − α(Δ + βm)."""

    def __init__(self, ranks, period, alpha, beta):
        super().__init__(ranks, period)
        self.alpha, self.beta = alpha, beta
        self.start = {t: [p.detach().clone() for p in ranks[0].weights(t)] for t in range(len(ranks[0].pairs))}
        self.momentum = {t: [torch.zeros_like(w) for w in start] for t, start in self.start.items()}

    def write(self, trajectory, ranks, means, closes):
        start, momentum = self.start[trajectory], self.momentum[trajectory]
        for index, mean in enumerate(means):
            change = start[index] - mean
            momentum[index] = self.beta * momentum[index] + change
            start[index] = start[index] - self.alpha * (change + self.beta * momentum[index])
        super().write(trajectory, ranks, start, closes)


class Elastic(Mean):
    """EASGD: each rank towards the centre by β/N, the centre towards the mean by β; in the end all have the centre."""

    def __init__(self, ranks, period, beta):
        super().__init__(ranks, period)
        self.beta = beta
        self.centre = {t: [p.detach().clone() for p in ranks[0].weights(t)] for t in range(len(ranks[0].pairs))}

    def write(self, trajectory, ranks, means, closes):
        centre = self.centre[trajectory]
        for rank in ranks:
            self.fresh[trajectory, id(rank)] = True
            for p, middle in zip(rank.weights(trajectory), centre, strict=True):
                p.copy_(p - self.beta / len(ranks) * (p - middle))
        for index, mean in enumerate(means):
            centre[index] = centre[index] + self.beta * (mean - centre[index])
        if closes:
            super().write(trajectory, ranks, centre, closes)


class LayerWise:
    """DreamDDP: before update u of a trajectory the pieces of ``assignment[u % H]`` become their mean.

    The mean is over the ranks that have an update, and those whose last one is at most H mixings ago.
    """

    def __init__(self, ranks, assignment):
        self.assignment, self.phase, self.fresh = assignment, {}, {}
        self.pieces = sorted({piece for phase in assignment for piece in phase})

    def before(self, trajectory, ranks, live):
        phase = self.phase.get(trajectory, 0)
        self.phase[trajectory] = (phase + 1) % len(self.assignment)
        counted = [rank for rank in ranks if rank in live or self.fresh.get((trajectory, id(rank)), 0) > 0]
        for rank in ranks:
            self.fresh[trajectory, id(rank)] = max(0, self.fresh.get((trajectory, id(rank)), 0) - 1)
        self.mix(trajectory, ranks, counted, self.assignment[phase])

    def after(self, trajectory, ranks, live):
        for rank in live:
            self.fresh[trajectory, id(rank)] = len(self.assignment)

    def close(self, trajectory, ranks):
        counted = [rank for rank in ranks if self.fresh.get((trajectory, id(rank)), 0) > 0]
        if counted:
            self.mix(trajectory, ranks, counted, self.pieces)

    @torch.no_grad()
    def mix(self, trajectory, ranks, counted, pieces):
        for piece in pieces:
            index, rows = piece[0], slice(piece[1], piece[1] + piece[2])
            mean = sum(rank.weights(trajectory)[index][rows] for rank in counted) / len(counted)
            value = self.merge(trajectory, piece, mean)
            for rank in ranks:
                rank.weights(trajectory)[index][rows] = value

    def merge(self, trajectory, piece, mean):
        return mean


class StreamedOuter(LayerWise):
    """Streaming DiLoCo: each piece has an outer step of its own."""

    def __init__(self, ranks, assignment, alpha, beta):
        super().__init__(ranks, assignment)
        self.alpha, self.beta = alpha, beta
        self.start = {
            (t, piece): ranks[0].weights(t)[piece[0]][piece[1] : piece[1] + piece[2]].detach().clone()
            for t in range(len(ranks[0].pairs))
            for piece in self.pieces
        }
        self.momentum = {key: torch.zeros_like(start) for key, start in self.start.items()}

    def merge(self, trajectory, piece, mean):
        key = trajectory, piece
        change = self.start[key] - mean
        self.momentum[key] = self.beta * self.momentum[key] + change
        self.start[key] = self.start[key] - self.alpha * (change + self.beta * self.momentum[key])
        return self.start[key]
