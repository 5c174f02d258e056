"""Handwritten blocks that build their own mask and tables of positions still run packed."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from tests.emulated_cuda import gpu
from tests.emulated_cuda.worker import on_cuda, on_each_gpu
from wavelet.devices.attention.native import native_attention

from .pairs import CPU, CUDA, PACKED, WORDS, Pair, batch_of, masked_loss, with_programs

WIDTH, HEADS, MAX_LENGTH = 16, 2, 40


def angles_of(positions):
    return positions[..., None] * torch.linspace(0.1, 1, WIDTH // HEADS, device=positions.device)


def in_float32(length, device):
    with torch.autocast(device.type, enabled=False):
        positions = torch.arange(length, device=device).float()[:, None] + 1000
        return positions @ torch.linspace(0.1, 1, WIDTH // HEADS, device=device)[None]


def causal(mask):
    length = mask.size(1)
    return mask.view(-1, 1, 1, length).bool() & torch.ones(length, length, device=mask.device).tril().bool()


STYLES = {
    "a table as an input": lambda block, mask, table: (mask.bool()[:, None, None], table),
    "a table in a buffer": lambda block, mask, table: (causal(mask), block.table[: mask.size(1)][None, None]),
    "positions from the mask": lambda block, mask, table: (causal(mask), angles_of(mask.cumsum(1))[:, None]),
    "a table without autocast": lambda block, mask, table: (causal(mask), in_float32(len(table), table.device)),
}


class Layer(nn.Module):
    def __init__(self, style, number):
        super().__init__()
        self.style, self.heads, self.output = STYLES[style], nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.register_buffer("table", angles_of(torch.arange(MAX_LENGTH)) + number)

    def forward(self, hidden, mask, table):
        mask, angles = self.style(self, mask, table)
        query, key, value = self.heads(hidden).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4).unbind(0)
        query, key = ((heads * angles.cos()).to(value.dtype) for heads in (query, key))
        return hidden + self.output(F.scaled_dot_product_attention(query, key, value, mask).transpose(1, 2).flatten(2))


class Encoder(nn.Module):
    def __init__(self, style):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.layers = nn.Embedding(WORDS, WIDTH), nn.ModuleList([Layer(style, n) for n in range(4)])

    def forward(self, input_ids, attention_mask, labels):
        hidden, table = self.words(input_ids), angles_of(torch.arange(input_ids.size(1), device=input_ids.device))
        for layer in self.layers:
            hidden = layer(hidden, attention_mask, table)
        return hidden


def trained(style, device, precision="float32"):
    pair = Pair(Encoder(style).to(device), precision)
    for seed, width in enumerate([24, 24, 20]):
        pair.step(batch_of("bert", seed, width=width, device=device), masked_loss)
    return pair


@pytest.mark.parametrize("style", STYLES)
@on_each_gpu
def test_on_a_gpu(style):
    trained(style, CUDA, "bf16" if "autocast" in style else "float32").assert_only(PACKED, 12)


@on_cuda
def test_a_mask_that_each_block_builds_is_read_once():
    pair, batch = trained("a table in a buffer", CUDA), batch_of("bert", 0)
    with with_programs(), gpu.counting() as found:
        pair.optimized(**batch)
    assert found.replays == 4
    assert found.waits.total() <= 3, found.waits


@pytest.mark.skipif(native_attention() is None, reason="programs need the compiled attention")
@pytest.mark.parametrize("style", STYLES)
def test_on_a_cpu(style):
    savings = trained(style, CPU).savings
    assert savings.programs["packed"] >= 4, savings
    assert not savings.replays
