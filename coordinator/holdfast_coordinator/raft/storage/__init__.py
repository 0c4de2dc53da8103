"""Durable Raft state: the data directory, the journal and the vote, with their crash recovery and verification."""
