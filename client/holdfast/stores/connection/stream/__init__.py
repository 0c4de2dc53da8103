"""The client's side of the WebSocket stream, which is the default transport to a cluster."""
