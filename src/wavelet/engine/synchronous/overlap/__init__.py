"""Overlaps each batch's forward with the previous batch's backward (tick-tock), within one accumulated update.

`step_many` and `backward_many` ask for this. The safeguards are in `waves.overlap`. Read `many.py` first.
"""
