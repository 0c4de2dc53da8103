"""Database connections: engines, pools, pipelined statements and notifications. The ledger uses the engines and pools too."""
