"""Hides channels-last from all code that is not known to be safe with it.

It serves `optimizations.kernels.channels_last`. Read `tensors.py` first.
"""
