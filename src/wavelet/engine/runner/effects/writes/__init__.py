"""Finds, by reading a step's source, the writes that no snapshot could undo.

Variables stand for the live objects that they may hold, so each write is judged by its object. Read `search.py` first.
"""
