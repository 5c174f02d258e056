"""Small models of the families that people train, each through the default engine and under a budget."""
