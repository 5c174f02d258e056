"""What the attempts at one batch must know about other ranks: when to vote, and how to correct a sent gradient.

The drivers implement these hooks. How ranks communicate belongs to `exchange`. Read `peers.py` first.
"""
