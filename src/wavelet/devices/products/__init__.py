"""Matrix products for linear layers and convolutions, on processors where they can be faster than torch's.

A kernel for another instruction set belongs here. Read `selection.py` first.
"""
