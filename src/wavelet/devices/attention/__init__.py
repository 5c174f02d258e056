"""Attention for the CPU that computes only the keys that each query reads, and keeps nothing of size queries x keys.

It has a C++ implementation, and a portable one in torch's operators. Read `function.py` first.
"""
