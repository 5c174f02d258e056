"""The means by which an optimization is kept right.

`checks` compares a run with the plain loop, and `state` finds and undoes what a call of the loss has changed.
`engine.runner` decides when to use them. Read `state/rehearsal.py` first.
"""
