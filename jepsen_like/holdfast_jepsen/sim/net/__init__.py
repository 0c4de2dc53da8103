"""The simulated network: between nodes, and between clients and nodes."""
