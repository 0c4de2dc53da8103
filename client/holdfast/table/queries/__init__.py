"""Read-only queries of the lock table: the state of one key, listings, and the search for stuck locks."""
