"""The Redis lock store."""
