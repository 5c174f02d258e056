"""Saves and loads checkpoints for one or several ranks. They are written in the background and appear atomically.

The layout of a checkpoint folder belongs here. What an engine's own state contains belongs to `engine`.
Read `checkpoints.py` first.
"""

from wavelet.checkpoints.checkpoints import Checkpoints, Loaded
from wavelet.checkpoints.ranks import CheckpointError

__all__ = ["CheckpointError", "Checkpoints", "Loaded"]
