"""What a node measures and reports about its own health: readiness, lag, disk latency and the usage of limits."""
