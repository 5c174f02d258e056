"""``AllReduce(overlap_forward=True)``: the next forward hides the second half of the all-reduce.

::

    compute  | forward 1 | backward 1       | forward 2, layer by layer | backward 2       |
    link                   | reduce-scatter 1 | all-gather 1 |              | reduce-scatter 2 |

A step returns once it has started the all-gather. Each bucket of weights is updated just before its first use, so the
training is the plain loop's.

Read `pending.py` first.
"""
