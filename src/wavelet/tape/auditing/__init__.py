"""Compares Wavelet's results with torch's on the same operands, for ``audit=N``.

Read `audit.py` first.
"""
