"""Request handlers of the HTTP API."""
