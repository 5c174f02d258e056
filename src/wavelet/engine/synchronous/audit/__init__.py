"""The audit: an end-to-end comparison of the chosen way through a batch with the plain loop."""
