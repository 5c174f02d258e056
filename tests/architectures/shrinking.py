"""Shrinks an architecture's default configuration to about two layers of width 64, and builds it."""

import copy
import dataclasses
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import transformers
from torch import nn
from transformers import PreTrainedConfig

from .batches import WORDS
from .recipes import recipe_for
from .tasks import mapping

VOCABULARY = 320
"""It leaves room for special tokens above `WORDS`."""
MAX_PARAMETERS = 8_000_000
"""A larger model has a size that no pattern has matched, and would take most of the sweep's time."""
NOISE = 0.03
"""On the weights, about as large as their usual initialization."""


class Size(NamedTuple):
    """One way to shrink. Without a ``head`` the heads keep their size, and without ``derived`` None stays None."""

    width: int = 64
    heads: int = 4
    head: int | None = 16
    layers: int = 2
    derived: bool = True


SIZES = Size(), Size(derived=False), Size(128, 1, None), Size(layers=4, derived=False), Size(128, 1, None, 4, False)
LAYERS = r"(.*_)?(num_hidden|n|num|encoder|decoder)_layers?|layers|depth|num_blocks|num_(layers|self_attends)_per_.*"
OFF = r".*(drop(?!_vision)|jitter|noise|mask_(time|feature)_prob|spec_augment).*"
NEEDED = {
    "pad_token_id": 0,
    "vocab_size": VOCABULARY,
    "head_dim": 16,
    "num_key_value_heads": 2,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts_per_tok": 2,
    "attn_layer_indices": [1],
}
"""Values for settings that some default configurations leave at None, although their models need them."""


def limits(size: Size) -> dict[str, int | None]:
    """Return the largest value for the settings that each pattern matches. The first match holds."""
    return {
        r"(.*_)?vocab_size(_per_layer_input|_base)?|.*_group_vocab|num_hash_buckets": VOCABULARY,
        r"num_kv_shared_layers|num_nextn_predict_layers": 0,
        r"first_k_dense_replace|num_dense_layers|n_group|topk_group|n_groups|num_expert_group|mamba_n_groups": 1,
        r"(attn|expert)_layer_offset|moe_layer_start_index": 1,
        r"(attn|expert)_layer_period|(en|de)coder_sparse_step": 2,
        LAYERS + r"|.*depths|resampler_depth|[lrx]_layers|num_global_layers": size.layers,
        r"(.*_)?experts_per_tok(en)?|moe_k|moe_top_?k|top_k_experts": 2,
        r"(.*_)?(num|n)_(local_|routed_)?experts|zero_expert_num": 4,
        r"(mamba_n|mamba_num|n_mamba)_heads": 2 * size.heads,
        r"(.*_)?(heads|n_head)": size.heads,
        r"qk_(nope|rope)_head_dim|rotary_dim": size.head and size.head // 2,
        r"(.*_)?(head_dim|d_head|dim_head|d_kv|kv_channels|head_size)": size.head,
        r"(.*_)?(state_size|d_state|rank|lowrank)|(mamba_)?chunk_size|sliding_window|attention_window": 16,
        r"(.*_)?(intermediate_size|ffn_dim|ffn_hidden_size|d_ssm)(_mlp)?|d_?ff|dim_ff|d_inner|mlp_dim": 2 * size.width,
        r"(.*_)?(hidden|embed|embedding|emb|proj|projection|output|input|codevector)_(size|dim)s?(_.*)?": size.width,
        r"d_model|n_embd|dim|lru_width|d_latents|conv_dim|.*_(conv|out)_channels?|base_channels": size.width,
        r"max_.*(positions|position_embeddings)|n_positions|num_position_embeddings|position_embedding_size": 256,
        r"num_embeddings|codebook_size|num_latents": 64,
    }


def shrink(
    config: PreTrainedConfig, size: Size, special: dict[int, int], task: str, given: dict[str, Any]
) -> PreTrainedConfig:
    """Return a small configuration of the same class. ``special`` collects the new ids of special tokens.

    The settings that are ``given`` replace the shrunk ones. Those of a part are a dict under its name.
    """
    fields = {item.name: item.default for item in dataclasses.fields(config) if item.init}
    values = {name: vars(config)[name] for name in fields if name in vars(config)}
    depths = {item for name, item in values.items() if re.fullmatch(LAYERS, name) and type(item) is int}
    lists = {name: item for name, item in values.items() if isinstance(item, (list, tuple)) and len(item) in depths}
    kept = representative_layers([item for name, item in lists.items() if "type" in name], size.layers)
    small: dict[str, Any] = {}
    for name, value in values.items():
        limit = next((most for pattern, most in limits(size).items() if re.fullmatch(pattern, name)), None)
        if isinstance(value, PreTrainedConfig):
            small[name] = shrink(value, size, special, task, given.get(name, {}))
        elif re.fullmatch(r".*(_token_ids?|_token_index|_patch_id|_(start|end|newline)_id)", name):
            small[name] = each_number(value, lambda old: token_id(old, special))
        elif re.fullmatch(OFF, name):
            small[name] = each_number(value, lambda old: type(old)(0), (int, float, bool))
        elif fields[name] is None and not size.derived:
            continue
        elif name in lists and len(value) > size.layers and limit is None:
            small[name] = type(value)(value[index % len(value)] for index in kept)
        elif re.fullmatch(r"vision_feature_layer|deepstack_visual_indexes|.*att.*_indexes", name):
            small[name] = value[:1].__class__([0]) if isinstance(value, (list, tuple)) else -1
        elif limit is not None:
            small[name] = each_number(value, lambda old, limit=limit: min(old, limit))
            if name in lists and re.search("per_layer|window|intermediate", name):
                small[name] = small[name][: size.layers]
        elif value != fields[name] and fields[name] is not None:
            small[name] = copy.deepcopy(value)
    own = {name: value for name, value in given.items() if not isinstance(values.get(name), PreTrainedConfig)}
    return type(config)(**made_consistent(small, values, size, task) | copy.deepcopy(own))


def made_consistent(small: dict[str, Any], values: dict[str, Any], size: Size, task: str) -> dict[str, Any]:
    """Adjust the shrunk settings that depend on others, given the original ``values``."""
    if 1 < (values.get("num_key_value_heads") or 0) < (values.get("num_attention_heads") or 0):
        small["num_key_value_heads"] = max(1, size.heads // 2)
    if type(values.get("image_size")) is int and type(values.get("patch_size")) is int and "depths" not in values:
        small["image_size"] = 4 * values["patch_size"]
    if "expand" in values and "num_heads" in values:
        small["num_heads"] = values["expand"] * size.heads
    if "mamba_d_head" in values:
        small["mamba_d_head"] = "auto"
    if "mm_tokens_per_image" in values:
        small["mm_tokens_per_image"] = 4
    small |= {name: value for name, value in NEEDED.items() if name in values and values[name] is None}
    if "attention_types" in values:
        small["attention_types"] = [[["global", "local"], size.layers // 2]]
    if "num_attention_heads" in values and {*(small.get("layer_types") or ())} == {"linear_attention"}:
        small["layer_types"] = [*small["layer_types"][1:], "full_attention"]
    if task == "causal-lm" and "is_decoder" in values:
        small["is_decoder"] = True
    return small


def representative_layers(kinds: list[Any], count: int) -> list[int]:
    """Return the indexes of ``count`` layers, of as many different kinds as possible."""
    first = {}
    for index, kind in enumerate(zip(*kinds, strict=False)):
        first.setdefault(str(kind), index)
    chosen = list(first.values())
    chosen = [*chosen[: count - 1], *chosen[count - 1 :][-1:]]
    return sorted(list(dict.fromkeys([*chosen, *range(count)]))[:count])


def each_number(value: Any, change: Callable[[Any], Any], types: tuple[type, ...] = (int,)) -> Any:
    if isinstance(value, (list, tuple)):
        return type(value)(each_number(item, change, types) for item in value)
    return change(value) if type(value) in types else value


def token_id(old: int, special: dict[int, int]) -> int:
    return old if old < WORDS.start else special.setdefault(old, WORDS.stop + len(special))


def build(name: str, task: str, size: Size) -> nn.Module:
    """Return a tiny model. Noise on all weights opens the gates and branches that start at zero."""
    found = mapping(task)[name]
    model_class = getattr(transformers, found if isinstance(found, str) else found[0])
    config = shrink(transformers.CONFIG_MAPPING[name](), size, {}, task, recipe_for(name).settings)
    if model_class.config_class is type(config.get_text_config()):
        config = config.get_text_config()
    if getattr(config, "decoder_start_token_id", None) is None and config.is_encoder_decoder:
        config.decoder_start_token_id = 0
    with torch.device("meta"):
        count = sum(parameter.numel() for parameter in model_class(copy.deepcopy(config)).parameters())
    if count > MAX_PARAMETERS:
        raise ValueError(f"it still has {count:,} parameters")
    torch.manual_seed(0)
    model = model_class(config).float().train()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(NOISE * torch.randn_like(parameter) if parameter.is_floating_point() else 0)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    return model
