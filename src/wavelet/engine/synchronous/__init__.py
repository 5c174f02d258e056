"""The default driver, which trains the user's own model and optimizer with the plain loop's gradient.

What happens between batches belongs here: accumulation, the update, overlapping batches and the other ranks.
`engine.runner` computes each batch. Read `runtime.py` first.
"""
