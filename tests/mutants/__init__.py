"""Mutation tests: each mutant disables one guard of the gradient, and names the test that must then fail.

``python -m tests.mutants`` runs them. `table` lists the mutants.
"""
