"""Exact waves: the next forward hides the second half of the gradient's all-reduce.

::

    compute  | forward 1 | backward 1       | forward 2, layer by layer | backward 2       |
    link                   | reduce-scatter 1 | all-gather 1 |              | reduce-scatter 2 |

A backward returns once it has started the all-gather. The script goes on with its own step. What that does to a
gradient that is still arriving is deferred until the first use of the weights, so the training is DDP's.

The buckets come from DDP's communication hook in `ddp.py`, or from an engine's ``AllReduce(overlap_forward=True)``.

Read `waves.py` first.
"""
