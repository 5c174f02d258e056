"""Rewrites the operators of an unmodified forward, so that it skips the tokens that the loss does not need."""
