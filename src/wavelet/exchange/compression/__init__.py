"""Lossy encodings of gradients and weight changes. Nothing here communicates."""
