"""Helpers that any package may use, and that know nothing about training.

They wrap private torch APIs, compile C++, format text for people, and version the stored formats.
Read `attributes.py` first.
"""
