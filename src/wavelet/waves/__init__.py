"""The paper's schedule: who runs which forward and backward, on which threads, and in what memory.

`schedules` describes that as data, the executor runs it, `overlap` keeps two batches apart, and `memory` plans the
waits that keep a budget. Read `executor.py` first.
"""
