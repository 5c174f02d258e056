"""Verifying without a gradient that no result of an evaluation depends on skipped tokens."""
