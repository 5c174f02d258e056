"""Overlaps each batch's forward with the previous batch's backward (tick-tock), within one accumulated update."""
