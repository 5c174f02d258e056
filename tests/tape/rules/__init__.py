"""Compares every rule with torch on generated calls. ``python -m tests.tape.rules 0 500`` runs many more than CI.

A new operator needs a generator in `calls.py`, or its test fails.
"""
