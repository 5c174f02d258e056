"""Runs, verifies and undoes an attempt at a batch, and decides which features the next attempt gives up.

An attempt is a transaction: it leaves no trace unless it is committed. Read `attempt.py` first.
"""
