"""Compares DDP with the forms of the waves on two ranks, over a link that is about as slow as a batch.

`systems` has what is compared, for the demo and for ``benchmarks/papers/two_hosts``. Read `demo.py` first.
"""
