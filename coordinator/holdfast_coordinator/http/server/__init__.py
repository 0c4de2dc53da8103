"""The HTTP server: application, connections, limits and metrics."""
