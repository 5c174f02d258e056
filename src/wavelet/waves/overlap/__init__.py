"""The safeguards that let the forward of one whole batch overlap the backward of another.

They bound the forward's memory, and stop it before it disturbs that backward. Read `valley.py` first.
"""
