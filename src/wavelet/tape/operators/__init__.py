"""Runs one operator on lazy tensors: by a rule, on known values, or after a replay.

Read `dispatch.py` first.
"""
