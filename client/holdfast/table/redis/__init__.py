"""The records and rules of the lock table for keys that clients take through the Redis port."""
