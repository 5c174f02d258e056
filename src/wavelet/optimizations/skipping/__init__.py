"""Rewrites the operators of an unmodified forward, so that it skips the tokens that the loss does not need.

An operator that should leave out the padding or other such tokens gets its handler here. Read `operators.py` first.
"""
