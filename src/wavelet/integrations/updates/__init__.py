"""Gives an update rule or a strategy to a script's own model and optimizer, through hooks around its step.

Read `request.py` first. It turns DDP's all-reduce off, and finds the optimizers. Each of them then gets the steps of
`stale.py` under an asynchronous rule, and otherwise those of `in_step.py`. The rules are in `waves.rules`.
"""
