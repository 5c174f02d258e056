"""The paired benchmark: long-lived processes for each system, all taking turns on the same batches.

It is ``wavelet bench``. The scripts in ``benchmarks/speed`` share its table of loops.
Read `named_loops.py` first, and then `rounds.py`.
"""
