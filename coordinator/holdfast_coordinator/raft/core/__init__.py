"""Leader election, replication and commit, built on pysyncobj."""
