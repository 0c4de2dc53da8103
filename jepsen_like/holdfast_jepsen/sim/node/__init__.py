"""One simulated machine: its node process, Raft engine, disk and request adapters."""
