"""A matrix product for frozen weights, on processors for which torch has no good one."""
