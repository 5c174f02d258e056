"""The settings and inputs of the architectures for which the general rules of shrinking are not enough.

Most sizes here follow from the shrunk width of 64 and its heads of 16.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from .batches import SAMPLES, WORDS, Batch

NUM_QUERIES = 4
"""The tokens that stand for an image behind a Q-Former. They fit into the shortest text."""
IMAGE_TOKEN = WORDS.start - 1
"""An id that is no word."""


@dataclass(frozen=True)
class Recipe:
    """``settings`` replace those of the shrunk configuration, and ``inputs`` turns a usual batch into the model's."""

    settings: dict[str, Any] = field(default_factory=dict)
    inputs: Callable[[Batch], Batch] = dict


def with_boxes(batch: Batch) -> Batch:
    """Give each word a place on a page of 200 by 200."""
    corners = torch.randint(100, (*batch["input_ids"].shape, 2))
    return batch | {"bbox": torch.cat([corners, 2 * corners], -1) * batch["attention_mask"][..., None]}


def with_queries(batch: Batch) -> Batch:
    """Put an image's tokens before each text."""
    starts = {"input_ids": IMAGE_TOKEN, "attention_mask": 1, "labels": -100}
    texts = {
        name: torch.nn.functional.pad(batch[name], (NUM_QUERIES, 0), value=start) for name, start in starts.items()
    }
    return texts | {"pixel_values": torch.randn(SAMPLES, 3, 56, 56)}


def with_instructions(batch: Batch) -> Batch:
    return with_queries(batch) | {f"qformer_{name}": batch[name] for name in ("input_ids", "attention_mask")}


def with_flat_patches(batch: Batch) -> Batch:
    """Give each image as 4 by 4 patches of 16 by 16 pixels."""
    return batch | {
        "pixel_values": torch.randn(SAMPLES, 16, 3 * 16 * 16),
        "pixel_attention_mask": torch.ones(SAMPLES, 16, dtype=torch.long),
        "spatial_shapes": torch.full((SAMPLES, 2), 4),
    }


def with_placed_patches(batch: Batch) -> Batch:
    """Give each image as 4 by 4 patches that begin with their row and column."""
    places = torch.cartesian_prod(torch.arange(1.0, 5), torch.arange(1.0, 5)).expand(SAMPLES, -1, -1)
    return {"flattened_patches": torch.cat([places, torch.randn(SAMPLES, 16, 64)], -1), "labels": batch["labels"]}


def with_decoder_inputs(batch: Batch) -> Batch:
    return batch | {"decoder_input_ids": batch["labels"].clamp(min=1).roll(1, 1)}


def with_token_types(batch: Batch) -> Batch:
    return {"mm_token_type_ids": torch.zeros_like(batch["input_ids"])} | batch


def only_images(batch: Batch) -> Batch:
    return {name: batch[name] for name in ("pixel_values", "labels")}


def as_spectrograms(batch: Batch) -> Batch:
    return {"input_values": torch.randn(SAMPLES, 64, 32), "labels": batch["labels"]}


ROPE_IN_THREE = {"rope_parameters": {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [2, 3, 3]}}
GLM_VISION = Recipe({"text_config": ROPE_IN_THREE})
OMNI = Recipe({"text_config": ROPE_IN_THREE, "vision_start_token_id": IMAGE_TOKEN})
SWIN = Recipe({"embed_dim": 16, "num_heads": [1, 2, 4, 4], "image_size": 64, "window_size": 2})
Q_FORMER = {"num_query_tokens": NUM_QUERIES, "image_token_index": IMAGE_TOKEN}
EFFICIENT = {"width_coefficient": 0.25, "depth_coefficient": 0.25, "hidden_dim": 320, "image_size": 64}

RECIPES = {
    "align": Recipe({"vision_config": EFFICIENT, "projection_dim": 80}),
    "audio-spectrogram-transformer": Recipe({"max_length": 64, "num_mel_bins": 32}, as_spectrograms),
    "blip-2": Recipe(Q_FORMER, with_queries),
    "chameleon": Recipe({"vocabulary_map": {"<image>": IMAGE_TOKEN}}),
    "dbrx": Recipe({"attn_config": {"rope_theta": 10000.0, "clip_qkv": 8.0}}),
    "donut-swin": SWIN,
    "efficientnet": Recipe(EFFICIENT),
    "esmc": Recipe({"vocab_size": WORDS.stop}),
    "focalnet": Recipe({"embed_dim": 16}),
    "fsmt": Recipe(inputs=with_decoder_inputs),
    "glm46v": GLM_VISION,
    "glm4v": GLM_VISION,
    "glm_ocr": GLM_VISION,
    "glmga": GLM_VISION,
    "hiera": Recipe({"embed_dim": 16, "image_size": [64, 64]}),
    "instructblip": Recipe(Q_FORMER, with_instructions),
    "janus": Recipe({"vq_config": {"base_channels": 32, "channel_multiplier": [1, 1]}}),
    "layoutlmv3": Recipe({"coordinate_size": 12, "shape_size": 8}, with_boxes),
    "levit": Recipe({"image_size": 64}),
    "lfm2_moe": Recipe({"layer_types": ["conv", "full_attention"]}),
    "lilt": Recipe({"hidden_size": 96}, with_boxes),
    "mobilevitv2": Recipe({"image_size": 64, "width_multiplier": 0.25}),
    "molmo2": Recipe(inputs=with_token_types),
    "pix2struct": Recipe(inputs=with_placed_patches),
    "pvt": Recipe({"image_size": 64}),
    "qwen2_5_omni_thinker": OMNI,
    "qwen3_omni_moe_thinker": OMNI,
    "reformer": Recipe({"axial_pos_embds": False, "hash_seed": 0}),
    "siglip2": Recipe(inputs=with_flat_patches),
    "step3p7": Recipe({"text_config": {"sliding_window": 16}}),
    "swin": SWIN,
    "swinv2": SWIN,
    "udop": Recipe(inputs=with_boxes),
    "vision-encoder-decoder": Recipe({"pad_token_id": 0}, only_images),
    "xlstm": Recipe({"hidden_size": 128, "embedding_dim": 128, "use_cache": False}),
    "xmod": Recipe({"default_language": "en_XX"}),
    "zamba": Recipe({"num_hidden_layers": 3, "layers_block_type": ["mamba", "hybrid", "hybrid"]}),
}


def recipe_for(name: str) -> Recipe:
    return RECIPES.get(name, Recipe())
