"""Implements the exchanges, each of which runs a family of algorithms over the transport.

A method of a known family needs no code here. Read `implementations.py` first.
"""
