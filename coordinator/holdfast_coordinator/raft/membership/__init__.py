"""Cluster membership: adding, removing and replacing nodes, and rejecting peers that lost data or whose limits differ."""
