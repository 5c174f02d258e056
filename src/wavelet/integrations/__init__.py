"""Integrations with Trainer, TRL, Lightning and Accelerate.

This package calls such a training framework a *tool*. Each integration needs its own framework to be installed, and
only tells the engine where the user's code is. Read `transformers.py` first.
"""
