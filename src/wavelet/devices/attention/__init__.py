"""Attention for the CPU that computes only the keys that each query reads, and keeps nothing of size queries x keys."""
