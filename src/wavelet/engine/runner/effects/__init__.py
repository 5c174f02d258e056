"""Keeps the effects of a loss that cannot be undone, such as a line in a log, to once for each batch.

It guards the steps of unedited scripts and evaluated functions. State that can be undone belongs to `safety.state`.
Read `guard.py` first.
"""
