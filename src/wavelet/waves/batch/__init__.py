"""Analyzes a batch for splitting and skipping: its samples, its padding, its tokens and its cost."""
