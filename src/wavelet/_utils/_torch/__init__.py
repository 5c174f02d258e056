"""Private PyTorch APIs, and those that differ between supported versions. Check here first after an upgrade.

Every use of a private name of torch belongs here, and so does every patch of torch. Read `patches.py` first.
"""
