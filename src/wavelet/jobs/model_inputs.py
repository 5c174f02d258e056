"""Tells from a model's configuration whether it takes images. It imports neither torch nor transformers."""

import json
from pathlib import Path

_CONFIGURATION = "config.json"
_IMAGE_KEYS = frozenset({"num_channels", "image_size", "pretrained_cfg"})  # timm's models have only the last one
_TEXT_KEYS = frozenset({"vocab_size", "text_config"})
_TIMEOUT_SECONDS = 5


def takes_only_images(model: str) -> bool:
    """Whether the model in a folder or on the Hub is known to take images and no texts."""
    try:
        keys = json.loads(_configuration_file(model).read_bytes()).keys()
    except Exception:  # The Hub raises errors of many kinds. Loading the model will report the cause.
        return False
    return bool(keys & _IMAGE_KEYS) and not keys & _TEXT_KEYS


def _configuration_file(model: str) -> Path:
    if Path(model).is_dir():
        return Path(model, _CONFIGURATION)
    import huggingface_hub as hub

    cached = hub.try_to_load_from_cache(model, _CONFIGURATION)
    if isinstance(cached, str):
        return Path(cached)
    # Without a network this request fails at once, whereas a download would be tried several times.
    hub.get_hf_file_metadata(hub.hf_hub_url(model, _CONFIGURATION), timeout=_TIMEOUT_SECONDS)
    return Path(hub.hf_hub_download(model, _CONFIGURATION))
