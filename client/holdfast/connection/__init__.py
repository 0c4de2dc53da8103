"""Client networking: endpoint selection, connections, retries and timeouts."""
