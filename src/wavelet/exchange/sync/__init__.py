"""The exchanges that run an algorithm over the transport."""
