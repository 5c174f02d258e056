"""The driver of `Evaluator`, which runs a function without gradients through `engine.runner`.

What differs from training belongs here: the features on offer, and what the caller gets back. Read `runtime.py` first.
"""
