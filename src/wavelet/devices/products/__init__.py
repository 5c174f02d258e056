"""A matrix product for linear layers, on processors for which torch has no good one."""
