"""What is known about a batch before it runs: its samples, its padding and its cost.

Support for a new container or a new kind of padding belongs here, and so does the cost model, which estimates how long
a way to run the batch would take. Nothing here changes how a batch runs. Read `rows.py` first.
"""
