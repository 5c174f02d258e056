"""Calls a loss on parts of a batch, which happens only on request: ``microbatches=``, a budget or an asynchronous rule.

It checks that the samples are independent, cuts the batch, weights the parts and merges their outputs.
Read `independence.py` first.
"""
