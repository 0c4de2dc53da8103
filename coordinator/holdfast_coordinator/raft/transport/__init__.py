"""Authenticated connections between nodes: framing, the handshake, TLS and reconnection."""
