"""Adds the gradient of one batch to ``.grad``, for any driver.

By default it calls the loss once, on the whole batch, while the tape optimizes the models. Microbatches and budgets are
requests. Read `runner.py` first.
"""
