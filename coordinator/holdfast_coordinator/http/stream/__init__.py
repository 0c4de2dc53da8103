"""The WebSocket stream that carries batches of operations."""
