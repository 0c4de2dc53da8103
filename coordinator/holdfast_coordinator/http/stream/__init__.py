"""The server side of the WebSocket protocol: the endpoint, its connections, their frames, and event watches."""
