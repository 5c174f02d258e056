"""Benchmarks, in which systems take turns on the same work.

`turns` has the round loop and the statistics, and `launch` starts the workers. `rounds` uses them with fresh processes
for every run, and `paired` with one long-lived process per system. Read `turns.py` first.
"""
