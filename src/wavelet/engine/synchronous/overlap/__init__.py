"""Overlaps each batch's forward with the previous batch's backward (tick-tock), within one accumulated update.

It decides which batches overlap. The safeguards are in `waves.overlap`. Read `overlapper.py` first.
"""
