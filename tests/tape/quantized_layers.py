"""Layers of bitsandbytes and torchao, which `make test-quantized` installs."""

import pytest
import torch
from torch import nn

WIDTH = 64


def bitsandbytes_4_bits():
    layers = pytest.importorskip("bitsandbytes.nn")
    return layers.Linear4bit(WIDTH, WIDTH, bias=False, quant_type="nf4", compute_dtype=torch.float32).to("cpu")


def bitsandbytes_8_bits(threshold=6.0):
    layers = pytest.importorskip("bitsandbytes.nn")
    return layers.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False, threshold=threshold).to("cpu")


def torchao_int8():
    quantization = pytest.importorskip("torchao.quantization")
    layer = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    quantization.quantize_(layer, quantization.Int8WeightOnlyConfig())
    return layer


def torchao_nf4():
    quantization = pytest.importorskip("torchao.quantization")
    layer = nn.Linear(WIDTH, WIDTH, bias=False)
    layer.weight = nn.Parameter(quantization.to_nf4(layer.weight.data, 16, 4), requires_grad=False)
    return layer
