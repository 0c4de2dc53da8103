"""In-memory disks, clusters and engines for tests and the simulator."""
