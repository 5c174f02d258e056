"""Lets a regression train on standardized targets, and gives its saved model the user's units again.

A new head predicts about 0, and AdamW moves each weight by about the learning rate in a step. So a short run never
reaches targets such as prices. The model therefore learns ``(target - offset) / unit``. When it is saved, its output
layer is multiplied by the unit, and its bias gets the offset.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean, pstdev
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils.text.tables import significant
from wavelet._utils.text.warnings import DataWarning, warn

_MAX_MEAN_IN_FLOAT32 = 1e6
"""In standard deviations. Around a larger mean, float32's numbers are more than a tenth of a deviation apart."""
_MAX_MEAN_WITHOUT_BIAS = 10
"""In standard deviations. Without a bias the features must make up the mean, and a tenth of error in it is then as
large as all that there is to learn."""
_MAX_ERROR_OF_SAME_UNITS = 4
"""A trained head is taken to have the targets' units if its mean squared error is at most so many of their variances.
With the right mean and spread, even a head that gets every deviation's sign wrong has no more."""


class TargetScale(NamedTuple):
    """The target for which the model predicts 0, and the difference of targets for which it predicts 1 more."""

    offset: float = 0.0
    unit: float = 1.0

    @classmethod
    def of(cls, values: Sequence[float], model: nn.Module) -> TargetScale:
        """Return the mean and the standard deviation, as far as the model's output layer can hold them.

        Without a bias, as in GPT-2 and Llama, the offset is 0 and the unit is the root mean square.
        """
        layers = _output_layers(model)
        if not layers:
            return cls()
        offset = 0.0 if layers[0].bias is None else fmean(values)
        deviation = math.sqrt(fmean((value - offset) ** 2 for value in values))
        return cls(offset, deviation or 1.0)

    def standardized(self, value: float) -> float:
        """Return what the model is to predict for a target."""
        return (value - self.offset) / self.unit

    def inverse(self) -> TargetScale:
        """Return the scale that undoes this one."""
        return TargetScale(-self.offset / self.unit, 1 / self.unit)

    @torch.no_grad()
    def fold_into(self, model: nn.Module) -> None:
        """Change the output layer in place, so that the model predicts ``offset + unit * output``."""
        for layer in _output_layers(model):
            layer.weight.mul_(self.unit)
            if layer.bias is not None:
                layer.bias.mul_(self.unit).add_(self.offset)

    @contextmanager
    def folded_into(self, model: nn.Module) -> Iterator[None]:
        """Give the model the user's units for a while. Its weights get their exact bits back."""
        weights = [weight for layer in _output_layers(model) for weight in layer.parameters()]
        originals = [weight.detach().clone() for weight in weights]
        try:
            self.fold_into(model)
            yield
        finally:
            for weight, original in zip(weights, originals, strict=True):
                weight.detach().copy_(original)


def warn_of_large_mean(targets: Sequence[float], model: nn.Module) -> None:
    """Warn if the targets vary too little around their mean for this model to predict them in the user's units."""
    mean, deviation = fmean(targets), pstdev(targets)
    has_bias = all(layer.bias is not None for layer in _output_layers(model))
    if not deviation or abs(mean) <= deviation * (_MAX_MEAN_IN_FLOAT32 if has_bias else _MAX_MEAN_WITHOUT_BIAS):
        return
    finding = f"the targets vary by only {significant(deviation)} around their mean of {significant(mean)}"
    if has_bias:
        consequence = "The saved model predicts in float32, which rounds much of that away, unlike the losses shown"
        remedy = "Subtract the mean from the targets"
    else:
        consequence = "This model's head has no bias to hold the mean, so it will hardly learn them"
        remedy = "Subtract the mean from the targets, or train an encoder such as BERT"
    warn(f"{finding}. {consequence}. {remedy}.", DataWarning)


def prepare_head(model: nn.Module, scale: TargetScale, batch: dict[str, Tensor], new_weights: Collection[str]) -> None:
    """Let a freshly loaded model predict about the range of the standardized targets.

    Args:
        batch: Some training examples, with standardized labels.
        new_weights: The names of the randomly initialized weights.
    """
    output_layers = _output_layers(model)
    for name, layer in model.named_modules():
        if layer not in output_layers:
            continue
        if f"{name}.weight" not in new_weights:
            _standardize_trained_head(model, scale, batch)
        elif layer.bias is None:  # with a bias, the targets are centred, and a new head begins at their mean anyway
            _start_at_mean(model, layer, batch)


def _start_at_mean(model: nn.Module, layer: Any, batch: dict[str, Tensor]) -> None:
    """Let an output layer without a bias predict about the labels' mean, from the part that all features share."""
    with layer.register_forward_hook(lambda _, inputs, output: inputs[0]):
        mean_features = _logits_for(model, batch).mean(0)
    layer.weight.detach().copy_(batch["labels"].mean() * mean_features / mean_features.square().sum())


def _standardize_trained_head(model: nn.Module, scale: TargetScale, batch: dict[str, Tensor]) -> None:
    """Keep what the head knows. The batch shows whether it has the targets' units, or others of its own."""
    predictions = _logits_for(model, batch).flatten().tolist()
    pairs = zip(predictions, batch["labels"].tolist(), strict=True)
    error = fmean((scale.standardized(prediction) - label) ** 2 for prediction, label in pairs)
    scale_of_head = scale if error <= _MAX_ERROR_OF_SAME_UNITS else TargetScale.of(predictions, model)
    scale_of_head.inverse().fold_into(model)


@torch.no_grad()
def _logits_for(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    """Run a model that is in training mode without its dropout."""
    logits: Tensor = model.eval()(**batch | {"labels": None}).logits
    model.train()
    return logits


def has_head_beside_backbone(model: nn.Module) -> bool:
    """Whether the output layer lies outside the backbone. Perceiver's does not."""
    return set(_network(model).base_model.modules()).isdisjoint(_output_layers(model))


def _output_layers(model: nn.Module) -> list[nn.Linear]:
    """Return the head's linear layer with one output, and any copy or adapter that PEFT keeps beside it.

    A backbone may have such layers too, as gates. So only its last one counts, and only if there is none outside it.
    """
    network = _network(model)
    # A LoRA adapter of rank 1 also has a layer with one output, lora_A, which predicts nothing.
    layers = {
        name: module
        for name, module in network.named_modules()
        if isinstance(module, nn.Linear) and module.out_features == 1 and "lora_A" not in name
    }
    in_backbone = set(network.base_model.modules())
    if outside := [layer for layer in layers.values() if layer not in in_backbone]:
        return outside
    last = next(reversed(layers), "").partition(".lora_B")[0]
    return [layer for name, layer in layers.items() if f"{name}.".startswith(f"{last}.")]


def _network(model: Any) -> Any:
    return model.get_base_model() if hasattr(model, "peft_config") else model
