"""Guesses that can cost time but no value: where the padding is, and which layers should pause or wait.

Read `padding.py` first.
"""
