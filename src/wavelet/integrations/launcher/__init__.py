"""Turns Wavelet on from outside a script. It imports neither torch nor a framework before the script does.

``wavelet run`` and `wavelet.patch` belong here. Read `patch.py` first.
"""
