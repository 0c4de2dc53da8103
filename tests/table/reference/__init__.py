"""Generated input for the comparison of the lock table with its reference model."""
