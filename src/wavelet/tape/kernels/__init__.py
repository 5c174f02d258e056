"""Chooses the faster kernels of `wavelet.devices` for the operators of an optimized forward.

A kernel decides before it runs, from its arguments and its self-test at loading. Its autograd node bears all that
torch's does: hooks, a second backward and a second derivative. Read `products.py` first.
"""
