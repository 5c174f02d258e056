"""The mechanisms that make one batch faster or smaller: `skipping`, `microbatches` and `kernels`.

Each knows its own hazards, and `engine.runner` chooses among them. Skipping and the kernels form the *fast path*, and
record what they have done in one ledger. Read `ledger.py` first.
"""
