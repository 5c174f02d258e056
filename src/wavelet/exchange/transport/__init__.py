"""Collectives, heartbeats and failure detection. Nothing here knows what the tensors mean."""
