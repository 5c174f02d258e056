"""Faster replacements for some of torch's CPU operators, which work with or without skipping.

A new kernel subclasses `Kernel` here, and is listed in `registry`. Its C++ code, if any, belongs in `devices`.
Read `interface.py` first.
"""
