"""Connects the default driver to an exchange, to DDP or to FSDP2.

It sends the gradients of its batches, and keeps the ranks in step where each forward communicates.
Read `rank_sync.py` first.
"""
