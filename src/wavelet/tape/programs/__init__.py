"""Programs: decide once what a repeated block computes, and afterwards only launch that.

1. `stacks` finds the repeated blocks, and says when a run is long enough to trace them.
2. Dynamo traces a block, and in later calls only checks its guards (`tracing`). The graph becomes a `program`.
3. The tape proves that the graph treats each token by itself (`proof`). The same graph then runs on the rows of the
   real tokens (`packing`, `rewriting`), after what it computes from its mask and positions alone (`prologue`). The
   whole block is then one entry on the tape (`on_cpu`, `on_gpu`).
4. On a GPU, each block's forward and backward are captured in CUDA graphs (`steps`), which share a pool
   (`recordings`). A `launch` ties them into autograd.

Read `blocks.py` first.
"""
