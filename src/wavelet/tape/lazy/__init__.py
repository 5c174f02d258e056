"""A lazy tensor, and what is known of it: the rows of the real tokens, or dense values with marks.

Read `tensor.py` first.
"""
