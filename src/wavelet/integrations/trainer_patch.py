"""Patches the Trainer of transformers, for libraries that build their own Trainer and offer no class to replace."""

from __future__ import annotations

from typing import Any

from wavelet.integrations.launcher.trainers import trainer_wrappers
from wavelet.integrations.launcher.wrapping import FrameworkPatch


class TrainerPatch(FrameworkPatch):
    """What `patch_trainers` returns. The end of a ``with`` block calls `undo`.

    This is the launcher's patch for the Trainer alone. Since the program asks for Wavelet itself, an unsupported setup
    gives a warning or an error, and the side effects of a step are not guarded against repetition.

    Args:
        mixin: `WaveletMixin`, the class whose methods make a Trainer use an engine.
        options: The keyword arguments of `wavelet.Wavelet`.
    """

    def __init__(self, mixin: type, options: dict[str, Any]) -> None:
        super().__init__(trainer_wrappers(mixin), options, is_unedited=False)
