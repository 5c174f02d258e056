"""One attempt at a batch: running it, verifying it, undoing it, and what the next one gives up."""
