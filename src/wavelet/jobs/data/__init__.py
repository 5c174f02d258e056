"""Reads the user's data in stages: sources to files, bytes to text, text to records, and records to examples."""
