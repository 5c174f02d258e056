"""Presents the commands' results as terminal output, JSON files, HTML reports and traces.

Nothing here trains or decides. Read `page.py` first.
"""
