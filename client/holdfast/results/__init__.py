"""The immutable values that client calls return."""
