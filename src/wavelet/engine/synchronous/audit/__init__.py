"""The audit: an end-to-end comparison of a batch's optimized run with the plain loop."""
