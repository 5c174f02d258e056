"""Simulates distributed training on a cluster described in a TOML file.

The model of a network's links, and of each method's timing, belongs here. Read `comparison.py` first.
"""
