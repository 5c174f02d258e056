"""The audit: an end-to-end comparison of a batch's optimized run with the plain loop.

When an audit is due, what it runs and what a mismatch turns off belong here. Read `auditor.py` first.
"""
