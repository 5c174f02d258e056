"""Distributed training in the synchronous engine: sending gradients, correcting them, and voting under FSDP2."""
