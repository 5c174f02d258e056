"""Gives an update rule or a strategy to a script's own model and optimizer, through hooks around its step.

`request` turns DDP's all-reduce off, and finds the optimizers. Each of them then has an `exchanging.ExchangedSteps`:
`stale` under an asynchronous rule, and otherwise `in_step`. The rules and the strategies themselves are the engine's.
"""
