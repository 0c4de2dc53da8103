"""The fast paths for a lock on one key that nobody else uses. `base.py` has their contract."""
