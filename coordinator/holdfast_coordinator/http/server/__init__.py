"""The HTTP server below the route handlers: the application, connections, rate limits, response encoding and metrics."""
