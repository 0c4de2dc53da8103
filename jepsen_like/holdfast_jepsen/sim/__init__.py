"""The deterministic simulator: runs the real lock table, Raft kernel, journal and node on simulated time, network and disks."""
