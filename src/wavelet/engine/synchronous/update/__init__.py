"""From the gradients of batches to new weights: accumulation, clipping and the optimizer step.

What ``engine.step`` and ``engine.backward`` do around a batch belongs here. Read `steps.py` first.
"""
