"""Calls the user's loss function with the device, compilation and autocast that the options ask for."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from wavelet._utils.stack import call_with_room
from wavelet.batch.arithmetic import Arithmetic
from wavelet.devices import move
from wavelet.devices.device import autocasting
from wavelet.engine.common.options import Options
from wavelet.engine.runner.model import Model
from wavelet.model.loss import split_result


def run_loss(model: Model, options: Options, batch: Any) -> tuple[Tensor, float | None, Mapping[str, Any]]:
    """Call the loss function on the model's device, compiled and under autocast if the options say so."""
    with model.compiled(), autocasting(model.device, options.autocast):
        return split_result(call_with_room(options.loss, model.module, move(batch, model.device)))


def is_autocast(model: Model, options: Options) -> bool:
    """Whether the engine or its caller has the loss computed under autocast."""
    return options.autocast is not None or torch.is_autocast_enabled(model.device.type)


def _half_dtype(model: Model, options: Options) -> torch.dtype:
    """Return the dtype of the loss's 16-bit products. An autocast inside the loss is taken for float16, the fastest."""
    if is_autocast(model, options):
        return options.autocast or torch.get_autocast_dtype(model.device.type)
    has_bfloat16 = model.has_16_bit_weights and any(weight.dtype == torch.bfloat16 for weight in model.parameters)
    return torch.bfloat16 if has_bfloat16 else torch.float16


def arithmetic_of(model: Model, options: Options) -> Arithmetic | None:
    """Return how a CPU will compute the products of the loss, or None for a GPU."""
    if model.device.type != "cpu":
        return None
    is_cast = is_autocast(model, options)
    dtype = _half_dtype(model, options) if is_cast or model.has_16_bit_weights else torch.float32
    switches = options.tuning.switches
    return Arithmetic(dtype, casts_weights=is_cast, has_fast_products=switches is not None and switches.fast_products)
