"""The tape itself: it keeps operators with their operands, replays them, and bounds the memory that this takes.

Read `tape.py` first.
"""
