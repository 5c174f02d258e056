"""The paired benchmark: one long-lived process for each system, all taking turns on the same batches.

``wavelet bench`` uses it for pretrained jobs. Read `rounds.py` first.
"""
