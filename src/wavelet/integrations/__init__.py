"""Integrations with Trainer, Lightning and Accelerate.

This package calls such a training framework a *tool*. Each integration needs its own framework to be installed.
"""
