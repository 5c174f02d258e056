"""Provides lossy encodings of gradients and weight changes. Nothing here communicates.

A new quantization or sparsification belongs here. Read `codecs.py` first.
"""
