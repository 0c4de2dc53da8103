"""Cluster membership: adding, removing and replacing nodes."""
