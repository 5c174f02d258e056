"""A plain loop for `wavelet.optimize`, whose loss starts to do something else after the first updates.

Each behaviour takes the loss and a `Step`, runs the backward, and returns the further tensors that are compared.
"""

import random
from typing import NamedTuple

import torch
from torch import nn

import wavelet

from .program import NUM_ALIKE
from .uses import ramp

_WITHOUT_GRAD = {"reentrant checkpoint"}
"""Torch refuses ``autograd.grad`` through these."""
_WITHOUT_SECOND_DERIVATIVE = {*_WITHOUT_GRAD, "attention"}


class Step(NamedTuple):
    """The network, its input, and the result of one of its layers, which a forward hook has kept."""

    model: nn.Module
    images: torch.Tensor
    kept: torch.Tensor


def _as_before(loss, _):
    loss.backward()
    return {}


def _feature_loss(loss, step):
    (loss + (step.kept.flatten() * ramp(step.kept)).square().mean()).backward()
    return {}


def _read_after_backward(loss, step):
    loss.backward()
    return {"kept maps": step.kept.detach()}


def _two_backwards(loss, step):
    loss.backward(retain_graph=True)
    (loss.square() + step.kept.square().mean()).backward()
    return {}


def _saliency(loss, step):
    loss.backward()
    return {"saliency": step.images.grad}


def _retained_gradient(loss, step):
    if not step.kept.requires_grad:
        return _as_before(loss, step)
    step.kept.retain_grad()
    loss.backward()
    return {"retained gradient": step.kept.grad}


def _late_hook(loss, step):
    if step.kept.requires_grad:
        step.kept.register_hook(lambda gradient: gradient * ramp(gradient).view(gradient.shape))
    return _as_before(loss, step)


def _class_activation_map(loss, step):
    if not step.kept.requires_grad:
        return _as_before(loss, step)
    (gradient,) = torch.autograd.grad(loss, step.kept, retain_graph=True, allow_unused=True, materialize_grads=True)
    loss.backward()
    return {"class activation map": (gradient.abs().mean((2, 3), keepdim=True) * step.kept).sum(1).contiguous()}


def _gradient_penalty(loss, step):
    (gradient,) = torch.autograd.grad(loss, step.images, create_graph=True, allow_unused=True, materialize_grads=True)
    (loss + 10 * gradient.square().sum()).backward()
    return {"penalized gradient": gradient}


_BEHAVIOURS = {
    _feature_loss: (),
    _read_after_backward: (),
    _two_backwards: (),
    _saliency: (),
    _retained_gradient: (),
    _late_hook: (),
    _class_activation_map: _WITHOUT_GRAD,
    _gradient_penalty: _WITHOUT_SECOND_DERIVATIVE,
}
"""Each with the stages that rule it out."""


def train(side, options):
    """Train as the front ends do, and return the logs and the names of the kernels that each step has run."""
    program, model = side.program, side.model
    draw = random.Random(f"late {program.seed}")
    behaviours = [behaviour for behaviour, obstacles in _BEHAVIOURS.items() if not program.has_any(obstacles)]
    wrappers = [module for module in model.modules() if hasattr(module, "layer")]
    if options is not None:
        wavelet.optimize(model, **options)
    logs, kernels = [], []
    for number, batch in enumerate(side.batches()):
        is_late = number >= NUM_ALIKE * program.accumulate
        behaviour = draw.choice(behaviours) if is_late else _as_before
        batch["images"].requires_grad_(behaviour in (_saliency, _gradient_penalty))
        before = None if options is None else wavelet.savings(model).kernels
        kept = []
        with draw.choice(wrappers).register_forward_hook(lambda _, __, output, kept=kept: kept.append(output)):
            result = side.loss(model, batch)
        result = dict(result) if isinstance(result, dict) else {"loss": result}
        result |= behaviour(result["loss"], Step(model, batch["images"], kept[0]))
        logs.append({name: value.detach() for name, value in result.items() if value is not None})
        if options is not None:
            kernels.append(set(wavelet.savings(model).kernels - before))
        if (number + 1) % program.accumulate == 0:
            side.optimizer.step()
            side.optimizer.zero_grad()
    return logs, kernels
