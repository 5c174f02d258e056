"""Computes one batch for any driver: it chooses features, audits them, attempts the batch, and repeats it if need be.

The decisions about one batch belong here. The mechanisms are in `optimizations`, and the means to compare and undo are
in `safety`. Read `runner.py` first.
"""
