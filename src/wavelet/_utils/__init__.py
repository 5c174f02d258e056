"""Helpers that any package may use, and that know nothing about training.

They wrap private torch APIs, compile C++, format text for people, version the stored formats, and tell whose error an
exception is. Read `blame.py` first.
"""
