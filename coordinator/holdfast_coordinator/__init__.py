"""The Holdfast server: one node of a lock service replicated with Raft."""
