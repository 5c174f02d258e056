"""Utilities for text: tables, numbers with units, warnings and small text files.

The classes of Wavelet's warnings are defined here. Read `warnings.py` first.
"""
