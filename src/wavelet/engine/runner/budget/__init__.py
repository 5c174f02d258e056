"""Chooses microbatches, their overlap and recomputation so that a batch fits a memory budget.

It applies the measurements and plans of `budget` to each batch. Read `planner.py` first.
"""
