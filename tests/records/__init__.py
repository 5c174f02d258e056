"""Records of what the engine does, with which a refactoring shows that it has changed nothing."""
