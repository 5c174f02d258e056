"""Splits a batch into microbatches whose weighted gradients add up to the whole batch's.

Trimming their padding, weighing them, checking their gradient and merging their outputs belong here.
Read `splitter.py` first.
"""
