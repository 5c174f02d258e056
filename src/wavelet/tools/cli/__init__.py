"""The `wavelet` command line, with one module per command and the helpers that they share.

A new command or flag belongs here. Read `app.py` first.
"""
