"""The settings and arithmetic of each published method, independent of the transport."""
