"""Faster replacements for some of torch's CPU operators, which work with or without skipping."""
