"""Detection of data that a SQL store has lost through a restore, a failover or dropped tables."""
