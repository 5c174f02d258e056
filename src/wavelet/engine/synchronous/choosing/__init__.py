"""Chooses how a batch runs: its microbatches, its fast path and its schedule."""
