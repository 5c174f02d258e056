"""A graph network whose layers lie on several ranks, as in GNNPipe (Chen et al., 2023).

torchrun --nproc-per-node 2 examples/gnn_pipeline.py

The vertices pass through the ranks in chunks, so that all ranks have something to do. A layer also needs the
neighbours of a chunk, and those in later chunks are not there yet: it takes what they were in the epoch before, their
historical embeddings. Other chunks get no gradient. With a single chunk this is training on the full graph.
"""

import argparse
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

FEATURES, WIDTH, CLASSES, LAYERS = 16, 32, 5, 4


class Graph(NamedTuple):
    """Vertices with a class each, of which some are known."""

    adjacency: torch.Tensor  # (vertices, vertices); each row is the mean over a vertex and its neighbours
    features: torch.Tensor  # (vertices, FEATURES)
    labels: torch.Tensor  # (vertices,)
    known: torch.Tensor  # (vertices,)


def communities(num_vertices=1000, seed=0):
    """A graph in which most neighbours are of the same class, and features say little by themselves."""
    draw = torch.Generator().manual_seed(seed)
    labels = torch.randint(CLASSES, (num_vertices,), generator=draw)
    alike = labels[:, None] == labels
    edges = torch.rand(num_vertices, num_vertices, generator=draw) < torch.where(alike, 0.03, 0.004)
    edges = (edges | edges.T | torch.eye(num_vertices, dtype=torch.bool)).float()
    centres = torch.randn(CLASSES, FEATURES, generator=draw)
    features = centres[labels] + 4 * torch.randn(num_vertices, FEATURES, generator=draw)
    return Graph(edges / edges.sum(1, keepdim=True), features, labels, torch.arange(num_vertices) % 4 == 0)


def layers_of(rank, size, seed=0):
    """This rank's share of the network."""
    torch.manual_seed(seed)
    widths = [FEATURES, *[WIDTH] * (LAYERS - 1), CLASSES]
    every = [nn.Linear(one, other) for one, other in pairwise(widths)]
    return nn.ModuleList(every[rank * LAYERS // size : (rank + 1) * LAYERS // size])


class Stage:
    """What a rank does in an epoch: all chunks forward, then all of them backward."""

    def __init__(self, graph, num_chunks):
        self.graph, self.rank, self.last = graph, dist.get_rank(), dist.get_world_size() - 1
        self.chunks = torch.arange(len(graph.labels)).chunk(num_chunks)
        self.layers = layers_of(self.rank, self.last + 1)
        self.history = [torch.zeros(len(graph.labels), layer.in_features) for layer in self.layers]
        # Without momentum, which swings where embeddings are old.
        self.optimizer = torch.optim.Adam(self.layers.parameters(), lr=0.01, betas=(0.0, 0.99))

    def epoch(self):
        """One update; gives how many of the other vertices had the right class, on the last rank."""
        passed, works, right = [], [], 0
        for chunk in self.chunks:
            x = self.graph.features[chunk]
            if self.rank:
                dist.recv(x := torch.empty(len(chunk), self.layers[0].in_features), self.rank - 1)
                x.requires_grad_()
            passed.append((x, out := self.forward(x, chunk)))
            if self.rank < self.last:
                works.append(dist.isend(out.detach(), self.rank + 1))
        for chunk, (x, out) in zip(reversed(self.chunks), reversed(passed), strict=True):
            if self.rank == self.last:
                known, labels = self.graph.known[chunk], self.graph.labels[chunk]
                right += (out.argmax(1) == labels)[~known].sum().item()
                (cross_entropy(out[known], labels[known], reduction="sum") / self.graph.known.sum()).backward()
            else:
                dist.recv(gradient := torch.empty_like(out), self.rank + 1)
                out.backward(gradient)
            if self.rank:
                works.append(dist.isend(x.grad, self.rank - 1))
        for work in works:
            work.wait()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return right / (~self.graph.known).sum().item()

    def forward(self, x, chunk):
        """A chunk's embeddings, from its own and the newest of all others."""
        for layer, known in zip(self.layers, self.history, strict=True):
            everyone = known.index_copy(0, chunk, x)  # a gradient goes back to this chunk alone
            known[chunk] = x.detach()
            x = layer(self.graph.adjacency[chunk] @ everyone)
            if layer.out_features != CLASSES:
                x = x.relu()
        return x


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=100)
    parser.add_argument("--picture", default="gnn_pipeline.png")
    given = parser.parse_args()
    dist.init_process_group("gloo")
    if dist.get_world_size() > LAYERS:
        raise SystemExit(f"there are {LAYERS} layers: start at most as many ranks")
    graph, curves = communities(), {}
    for num_chunks in (1, 4, 16):
        stage = Stage(graph, num_chunks)
        curves[num_chunks] = [stage.epoch() for _ in range(given.epochs)]
    if dist.get_rank() == stage.last:
        for num_chunks, shares in curves.items():
            print(f"{num_chunks:2} chunks: {shares[-1]:.1%} of the other vertices right after {given.epochs} epochs")
        draw(curves, given.picture)
    dist.destroy_process_group()


def draw(curves, path):
    """Plot the accuracy over the epochs."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print("To get a picture too, pip install matplotlib.")
        return

    figure = Figure(figsize=(6, 3.5), layout="constrained")
    axes = figure.subplots()
    for (num_chunks, shares), style in zip(curves.items(), ("-", "--", ":"), strict=True):
        axes.plot(shares, style, label="full graph" if num_chunks == 1 else f"{num_chunks} chunks")
    axes.set(
        xlabel="epoch",
        ylabel="vertices with the right class",
        title="The full graph, and chunks with old neighbours",
    )
    axes.legend()
    figure.savefig(path, dpi=150)
    print(f"The picture is written to {path}.")


if __name__ == "__main__":
    main()
