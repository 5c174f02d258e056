"""Compares runs of the loss with each other, and watches a forward for operators that rule out an optimization.

The tolerances, the samples on which a check runs, and the distance between checks belong here. Read `probe.py` first.
"""
