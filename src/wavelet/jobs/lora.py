"""Adding LoRA adapters to a pretrained model."""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from wavelet.jobs.hub import require

_LORA_DROPOUT = 0.05
_LORA_ALPHA = 8
_ALL_LINEAR = "all-linear"
"""PEFT's name for all linear layers but the head."""


def with_lora(
    model: Any,
    rank: int,
    task: str,
    *,
    dropout: float | None = None,
    alpha: float | None = None,
    targets: Sequence[str] | None = None,
) -> Any:
    """Return a Hugging Face model wrapped with LoRA adapters, in training mode.

    Args:
        rank: The rank of the adapters, which PEFT calls ``r``.
        task: PEFT's task type, such as ``"CAUSAL_LM"`` or ``"SEQ_CLS"``.
        dropout: The dropout before the adapters; by default 0.05.
        alpha: LoRA's alpha, which scales the adapters' output by alpha / rank; by default 8.
        targets: The last parts of the names of the modules that get adapters, or ``["all-linear"]``. The default is
            PEFT's choice for the model type, or all linear layers if PEFT has none.
    """
    peft = require("peft")
    usual = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(model.config.model_type, _ALL_LINEAR)
    modules = _target_modules(model, targets) if targets else usual
    # Store an absolute path, so that a saved adapter finds its base model from any working directory.
    if Path(model.name_or_path).is_dir():
        model.name_or_path = str(Path(model.name_or_path).resolve())
    dropout = _LORA_DROPOUT if dropout is None else dropout
    alpha = _LORA_ALPHA if alpha is None else alpha
    config = peft.LoraConfig(r=rank, task_type=task, target_modules=modules, lora_dropout=dropout, lora_alpha=alpha)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects this setting itself for GPT-2
        return peft.get_peft_model(model, config).train()


def _target_modules(model: nn.Module, targets: Sequence[str]) -> str | list[str]:
    """Validate the LoRA targets, since PEFT ignores a misspelled name as long as another name matches."""
    if _ALL_LINEAR in targets:
        return _ALL_LINEAR
    matrices = [name.removesuffix(".weight") for name, weight in model.named_parameters() if weight.dim() == 2]
    for target in targets:
        if not any(f".{name}".endswith(f".{target}") for name in matrices):
            known = ", ".join(dict.fromkeys(name.rpartition(".")[2] for name in matrices))
            raise ValueError(f"--lora-target {target} names no layer: give {_ALL_LINEAR}, or some of {known}.")
    return list(targets)
