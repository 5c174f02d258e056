"""The safeguards that let the forward of one whole batch overlap the backward of another."""
