"""The paired benchmark: one long-lived process for each system, all taking turns on the same batches.

``wavelet bench`` uses it for pretrained jobs. The scripts in ``benchmarks/speed`` share its table of loops.
Read `named_loops.py` first, and then `rounds.py`.
"""
