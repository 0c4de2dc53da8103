"""Serialization for `once`: digests of arguments, and results as JSON text. Neither uses pickle."""
