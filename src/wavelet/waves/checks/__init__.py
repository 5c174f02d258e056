"""Shared by all checks: running the loss without side effects, comparing two runs, and scheduling the next check."""
