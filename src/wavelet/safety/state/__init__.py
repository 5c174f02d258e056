"""Finds what a call of the loss can change, and restores it, so that the call can be repeated.

Each kind of state belongs here: modules and buffers, generators, arrays, containers and the user's own objects.
Read `saved_state.py` first.
"""
