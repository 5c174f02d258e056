"""Finds, by reading a step's source, the writes that no snapshot could undo. Start with `search`.

A snapshot holds what `Reach` finds, and `Reach` has limits. Most of what lies beyond them is a data set that the step
only reads, so the limits alone prove nothing. This package follows each write to the objects that it may change.
"""
