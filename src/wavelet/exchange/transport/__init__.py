"""Runs collectives and heartbeats and detects failures, independently of what the tensors mean.

Timeouts and the handling of a lost rank belong here. Read `channel.py` first.
"""
