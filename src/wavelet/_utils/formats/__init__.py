"""The versions of stored formats, and the migrations between them.

A change to what a release has stored needs a new version and a migration here. Read `versions.py` first.
"""
