"""What the two drivers that train have in common: options and their validation, saved state, and a step's result.

A new argument of `Wavelet` is validated and held here. Read `options.py` first.
"""
