"""Features: the optimizations in which an attempt can differ from the plain loop. `interface` has their base class."""
