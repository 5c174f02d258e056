"""The features, which are the ways in which an attempt can differ from the plain loop.

Each class connects one mechanism to the hooks of an attempt. Read `interface.py` first.
"""
