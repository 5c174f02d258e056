"""Keeps the effects of a loss that cannot be undone, such as a line in a log, to once for each batch."""
