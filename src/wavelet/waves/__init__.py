"""The paper's waves: who runs which forward and backward, on which threads, and with which weights.

`schedules` describes that as data, the executor runs it, and `overlap` keeps two batches apart. `rules` has the update
rules under which waves overlap across updates, for the engine and for the launcher. Read `executor.py` first.
"""
