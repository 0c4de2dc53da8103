"""Support for the commands that work on the records of `once`: `records`, `verification` and `reconcile`."""
