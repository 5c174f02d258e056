"""Turns Wavelet on from outside a script. Nothing here imports torch or a framework before the script trains.

``wavelet run`` and `wavelet.patch` belong here. Read `patch.py` first.
"""
