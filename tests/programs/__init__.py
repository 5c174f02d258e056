"""Random training programs, each of which is compared with the plain loop at every step."""
