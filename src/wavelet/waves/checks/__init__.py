"""What all checks share: running the loss without a trace, comparing a candidate with a reference, and their timing."""
