"""Benchmarks, in which systems take turns on the same work.

`wavelet._utils.turns` has the round loop and the statistics, and `launch` starts the workers. `paired` is ``wavelet
bench``, with long-lived processes for each system. Read `paired/rounds.py` first.
"""
