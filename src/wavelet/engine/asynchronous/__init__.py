"""The driver of the asynchronous update rules, in which each wave trains its own weights in the user's model.

The waves' tensors, their threads and the order of their updates belong here. Each batch is offered to `engine.runner`.
Read `runtime.py` first.
"""
