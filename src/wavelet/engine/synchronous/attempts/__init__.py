"""Runs, verifies and undoes an attempt at a batch, and decides which features the next attempt gives up."""
