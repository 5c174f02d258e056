"""Where an optimized forward begins: which calls of modules Wavelet takes, and how it sees their operators.

Read `modules.py` first.
"""
