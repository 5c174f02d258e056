"""The means by which an optimization is kept right.

`checks` has the comparisons and tolerances, which audits use too, and `state` finds and undoes what a call of the loss
has changed. `engine.runner` decides when to use them. Read `state/saved_state.py` first.
"""
