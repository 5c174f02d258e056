"""Verifies without a gradient that no result of an evaluation depends on skipped tokens.

Each operator that may see made-up values needs a rule here. Read `mode.py` first.
"""
