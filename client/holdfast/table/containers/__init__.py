"""General-purpose data structures for the lock state machine, designed so that no single update causes a long pause."""
