"""Microbatches inside the modules of a model, for a loss that must see the whole batch.

A budget uses them where the batch itself cannot be split. Read `modules.py` first.
"""
