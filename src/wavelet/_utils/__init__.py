"""Helpers for all packages: wrappers of private torch APIs, text formatting, and the versions of stored formats."""
