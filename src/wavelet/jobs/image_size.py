"""Adapts a pretrained image processor and its model to ``--image-size``, so that a pipeline can load both."""

import copy
from typing import Any

import torch
from torch import nn

from wavelet.jobs.hub import from_pretrained
from wavelet.jobs.job import kept_random_state
from wavelet.jobs.pixels import pixels_of

_TRIAL_SIZES = (96, 64), (64, 128)


def common_shape(source: str, processor: Any) -> tuple[int, ...]:
    """Return the channels, height and width that a processor gives to every image, or raise a ValueError.

    ``source`` names the model that the processor belongs to, for the error message.
    """
    from PIL import Image

    shapes = {tuple(pixels_of(processor, Image.new("RGB", size)).shape) for size in _TRIAL_SIZES}
    if len(shapes) > 1:
        raise ValueError(
            f"The image processor of {source} leaves images in different sizes, which cannot be stacked: give another "
            "model, or resize them in a job file."
        )
    return shapes.pop()


def load_processor(source: str, config: Any, image_size: int | None) -> Any:
    """Load a model's image processor. With an ``image_size``, it crops the same part of an image at that size.

    The model's ``config`` is updated if it holds the processor's settings, as that of a timm model does.
    """
    processor = from_pretrained("AutoImageProcessor", source)
    if image_size is None:
        return processor
    factor = image_size / min(common_shape(source, processor)[1:])
    stored = processor.to_dict()
    sizes = {
        name: {edge: round(pixels * factor) for edge, pixels in stored[name].items() if pixels}
        for name in ("size", "crop_size")
        if isinstance(stored.get(name), dict)
    }
    if hasattr(config, "pretrained_cfg"):
        config.pretrained_cfg["input_size"] = [config.pretrained_cfg["input_size"][0], image_size, image_size]
        processor = type(processor)(config.pretrained_cfg)
    else:
        processor = from_pretrained("AutoImageProcessor", source, **sizes)
    if min(common_shape(source, processor)[1:]) != image_size:
        raise ValueError(f"The image processor of {source} has a fixed size: leave out --image-size.")
    return processor


def fitted_to(model: nn.Module, shape: tuple[int, ...]) -> nn.Module:
    """Return a model that takes images of this shape. A ViT gets interpolated position embeddings for that.

    Raises:
        ValueError: The model cannot take such images.
    """
    try:
        try:
            return _tried(model, shape)
        except ValueError, RuntimeError:
            resized = _with_interpolated_positions(model, *shape[1:])
            if resized is None:
                raise
            return _tried(resized, shape)
    except (ValueError, RuntimeError, AssertionError) as error:
        cause = str(error).strip().partition("\n")[0]
        raise ValueError(f"The model does not take this --image-size ({cause}): give another, or none.") from error


@torch.no_grad()
def trains_on_one_image(model: nn.Module, shape: tuple[int, ...]) -> bool:
    """Return False if a batch of one image would leave a BatchNorm with a single value per channel."""
    if not any(isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d) for module in model.modules()):
        return True
    try:
        with kept_random_state():
            copy.deepcopy(model)(pixel_values=torch.zeros(1, *shape))  # the copy takes the running statistics' update
    except ValueError:
        return False
    return True


@torch.no_grad()
def _tried(model: nn.Module, shape: tuple[int, ...]) -> nn.Module:
    model.eval()(pixel_values=torch.zeros(1, *shape))
    return model.train()


@torch.no_grad()
def _with_interpolated_positions(model: Any, height: int, width: int) -> nn.Module | None:
    """Return a copy for another image size, or None if the model has no position embeddings that it can interpolate."""
    for name, module in model.named_modules():
        positions = getattr(module, "position_embeddings", None)
        if isinstance(positions, nn.Parameter) and hasattr(module, "interpolate_pos_encoding"):
            one_token = positions[:, :1]  # from which the method takes the hidden size
            interpolated = module.interpolate_pos_encoding(one_token, height, width)
            config = copy.deepcopy(model.config)
            config.image_size = height if height == width else (height, width)
            resized: nn.Module = type(model)(config)
            resized.load_state_dict(model.state_dict() | {f"{name}.position_embeddings": interpolated})
            return resized
    return None
