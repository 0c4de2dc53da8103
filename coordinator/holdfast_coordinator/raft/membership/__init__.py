"""Cluster membership: adding, removing and replacing nodes, and refusing peers with a lost or rolled-back disk or other limits."""
