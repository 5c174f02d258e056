"""The safeguards that let a forward overlap a backward.

They bound the forward's memory, and make it wait before it disturbs that backward. Read `valley.py` first.
"""
