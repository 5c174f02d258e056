"""The examples of models in parts: a graph network over ranks, and a video that is denoised in pieces."""

import importlib.util
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from tests.exchange.ranks import run

EXAMPLES = Path(__file__).parents[2] / "examples"

pytestmark = pytest.mark.distributed


def example(name):
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _graph(rank, size):
    """Weights after some epochs on the full graph, and what was right in the end with chunks."""
    gnn = example("gnn_pipeline")
    graph = gnn.communities(200)
    whole = gnn.Stage(graph, 1)
    for _ in range(5):
        whole.epoch()
    chunks = gnn.Stage(graph, 4)
    right = [chunks.epoch() for _ in range(100)]
    return [parameter.detach() for parameter in whole.layers.parameters()], right[-1]


def test_one_chunk_is_training_on_the_full_graph():
    gnn = example("gnn_pipeline")
    graph = gnn.communities(200)
    layers = gnn.layers_of(0, 1)
    optimizer = torch.optim.Adam(layers.parameters(), lr=0.01, betas=(0.0, 0.99))
    for _ in range(5):
        x = graph.features
        for layer in layers:
            x = layer(graph.adjacency @ (x if layer is layers[0] else x.relu()))
        optimizer.zero_grad()
        nn.functional.cross_entropy(x[graph.known], graph.labels[graph.known]).backward()
        optimizer.step()
    (first, _), (second, right) = run(_graph, 2)
    torch.testing.assert_close([*first, *second], [each.detach() for each in layers.parameters()], rtol=1e-3, atol=1e-4)
    assert right > 0.5  # of five classes


def _video(rank, size):
    """Of a pointwise denoiser, how far parts are from the whole; and of the clouds', with overlap and without."""
    latents = example("latent_parallel")

    def pointwise(latent, step):
        return latent.tanh() * (step + 1)

    torch.manual_seed(0)
    latent = torch.randn(latents.SHAPE)
    far = [(latents.denoise(latent, step, pointwise) - pointwise(latent, step)).abs().max().item() for step in range(6)]
    whole = latents.sample(lambda latent, step, denoiser: denoiser(latent, step))
    found = []
    for overlap in (0, 4):
        video = latents.sample(
            lambda latent, step, denoiser, overlap=overlap: latents.denoise(latent, step, denoiser, overlap)
        )
        found.append(((video - whole).norm() / whole.norm()).item())
    return far, found


def test_parts_of_a_video_are_the_whole(every_nth):
    """Exactly for a denoiser that looks at each place by itself, on any number of ranks; nearly for others."""
    for size in every_nth(2, (2, 3)):
        for far, (apart, overlapping) in run(_video, size):
            assert max(far) < 1e-5
            assert overlapping < 0.1 < apart * 2


@pytest.mark.parametrize("name", ["gnn_pipeline", "latent_parallel"])
def test_an_example_ends_well_without_matplotlib(name, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    example(name).draw({}, "unwritten.png")
    assert "pip install matplotlib" in capsys.readouterr().out
