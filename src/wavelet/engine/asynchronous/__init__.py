"""The driver of the asynchronous update rules, in which each wave trains its own replica of the model.

The replicas, their threads and the order of their updates belong here. Each batch is offered to `engine.runner`.
Read `runtime.py` first.
"""
