"""Tests of memory profiling and planning under a budget."""
