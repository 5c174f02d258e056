"""What an attempt can do otherwise than the plain loop. `interface` says what all features have in common."""
