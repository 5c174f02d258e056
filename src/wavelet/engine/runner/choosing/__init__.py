"""Chooses how a batch runs: its microbatches, its fast path and its schedule.

The conditions under which an optimization is on, and the reason that the user sees if it is off, belong here.
Read `chooser.py` first.
"""
