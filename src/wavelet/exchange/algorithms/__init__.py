"""The settings and the arithmetic of each synchronization method, such as local SGD or DiLoCo.

Each method has a file here, and is independent of the transport. Read `strategy.py` first.
"""
