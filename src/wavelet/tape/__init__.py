"""`wavelet.optimize`: makes one forward cheaper, while the user's code runs once and sees no made-up value.

1. A linear layer whose input has padding returns a *lazy tensor*, which holds only the rows of the real tokens.
2. An operator with a rule in `rules` runs on those rows, and goes on the *tape* with its operands.
3. Any other operator *replays* the tape in plain torch. Every lazy tensor then stands for its true value.
4. The `kernels` replace some operators on ordinary tensors and on rows.
5. In a longer run, each repeated block becomes one of the `programs`, which is a single entry on the tape.

Read `operators/dispatch.py` first.
"""
