"""Reads the user's data in stages: sources to files, bytes to text, text to records, and records to examples.

A new file format or a new form of dataset belongs here. Read `examples.py` first.
"""
