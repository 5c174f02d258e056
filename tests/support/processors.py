"""Lets Wavelet believe that it runs on another processor. Torch itself computes as it always does on this machine."""

import dataclasses
import math
import warnings
from contextlib import contextmanager
from functools import cache, partial
from typing import NamedTuple

import pytest
import torch

from wavelet._utils._torch import processor
from wavelet._utils._torch.autograd import is_in_backward
from wavelet._utils._torch.processor import Bf16Units
from wavelet.devices.products import split

_XEON = {"mkl_vendor": "GenuineIntel", "has_float16_units": False, "has_float16_tiles": False, "has_apple_unit": False}
"""The processors below set every field but ``vectors``, or a test's outcome would depend on the machine. They are
Intel's, since on AMD's the machine's ``vectors`` would decide whether linear layers get Wavelet's kernel."""
WITH_AMX = {**_XEON, "has_float16_units": True, "bf16_units": Bf16Units.AMX}
WITH_BF16_VECTORS = {**_XEON, "bf16_units": Bf16Units.AVX512}
WITHOUT_BF16 = {**_XEON, "bf16_units": Bf16Units.NONE}


class TileCall(NamedTuple):
    rows: int
    depth: int
    columns: int
    is_backward: bool
    is_refused: bool


def imitate(monkeypatch, **fields):
    """Replace fields of the record. Wider ``vectors`` than this machine's would load a kernel that it cannot run.

    Imitated AMX has no kernel for float32 products on any machine, unless a test asks for it `with_tile_model`.
    """
    if "bf16_units" in fields:
        monkeypatch.setattr(split, "_can_run_tiles", lambda: False)
    record = dataclasses.replace(processor.current(), **fields)
    monkeypatch.setattr(processor, "current", lambda: record)
    return record


@contextmanager
def rounding_as_amx():
    """Make torch follow its precision settings as it does on AMX, where oneDNN rounds float32 operands to bfloat16.

    The operators are replaced below all modes and in every thread. As in torch, tiny products stay in float32.
    """

    def rounded(family, work, *operands):
        is_lowered = getattr(torch.backends.mkldnn, family).fp32_precision == "bf16" and work > 16**3
        if is_lowered and operands[0].dtype == torch.float32:
            return [operand.bfloat16().float() for operand in operands]
        return operands

    def product(operator, *args, **factors):
        *addend, left, right = args
        result = left.new_empty(*left.shape[:-1], right.size(-1))
        return operator(*addend, *rounded("matmul", left.numel() * right.size(-1), left, right), **factors, out=result)

    def convolution(images, weight, *settings):
        return torch.ops.aten._convolution(*rounded("conv", math.inf, images, weight), *settings, *4 * [False])

    products = {name: partial(product, getattr(torch.ops.aten, name).out) for name in ("mm", "addmm", "bmm")}
    with _replacing({**products, "convolution": convolution}):
        yield


@contextmanager
def lowered_precision(family):
    """Allow oneDNN to compute float32 in bfloat16. For "matmul", that is what the precision "medium" does on a CPU."""
    if not hasattr(torch.backends.mkldnn, family):
        pytest.skip("this torch has no precision for each family of operators")
    settings = getattr(torch.backends.mkldnn, family)
    before, settings.fp32_precision = settings.fp32_precision, "bf16"
    try:
        yield
    finally:
        settings.fp32_precision = before


@contextmanager
def rows_of_products():
    """Yield a list that gets the number of rows of each product in a forward, in any thread and below all modes."""

    def product(operator, *args, **factors):
        left, right = args[-2:]
        is_weight_gradient = left.stride(0) == 1 and min(left.shape) > 1
        if not is_in_backward() and not is_weight_gradient:
            rows.append(len(left))
        return operator(*args, **factors, out=left.new_empty(len(left), right.size(1)))

    rows = []
    with _replacing({name: partial(product, getattr(torch.ops.aten, name).out) for name in ("mm", "addmm")}):
        yield rows


@contextmanager
def _replacing(kernels):
    with torch.library._scoped_library("aten", "IMPL") as library:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
            for name, kernel in kernels.items():
                library.impl(name, kernel, "CPU")
        yield


@cache
def tile_model():
    """Return the kernel for AMX with its tile instructions computed in software. It has their bits, and is slow."""
    return split.SplitProduct(is_model=True)


def with_tile_model(monkeypatch):
    """Imitate AMX with the `tile_model` as its kernel. Return a list that gets a `TileCall` for each product."""
    calls, kernel, run_product = [], tile_model(), split.run_product

    def run_and_note(loaded, call, *operands):
        run_product(loaded, call, *operands)
        calls.append(TileCall(call.rows, call.depth, call.columns, bool(call.is_backward), bool(call.is_refused)))

    imitate(monkeypatch, **WITH_AMX)
    monkeypatch.setattr(split, "suits_processor", lambda: processor.current().has_amx)
    monkeypatch.setattr(split, "split_product", lambda: kernel)
    monkeypatch.setattr(split, "run_product", run_and_note)
    return calls
