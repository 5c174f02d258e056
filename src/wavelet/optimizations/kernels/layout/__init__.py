"""Hides channels-last from all code that is not known to be safe with it.

It serves `optimizations.kernels.channels_last`, and lists the operators that may see that layout. Read `safe.py` first.
"""
