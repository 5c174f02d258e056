"""Patches the Trainer of transformers, for libraries that build their own Trainer and offer no class to replace."""

from __future__ import annotations

from typing import Any

from wavelet.integrations.launcher.trainers import trainer_wrappers
from wavelet.integrations.launcher.wrapping import FrameworkPatch


class TrainerPatch(FrameworkPatch):
    """What `patch_trainers` returns. The end of a ``with`` block calls `undo`.

    It is the launcher's patch for the Trainer alone, under the rules for a program that asks for Wavelet itself.
    """

    def __init__(self, mixin: type, options: dict[str, Any]) -> None:
        super().__init__(trainer_wrappers(mixin), options, is_unedited=False)
