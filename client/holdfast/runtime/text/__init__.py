"""Reading of hand-written files, environment variables and text, for client and server."""
