"""Message types and limits of the WebSocket stream (`GET /v1/stream`), shared by client and server.

A request and its success response have the same type number. docs/reference/stream.md describes the protocol.
"""

from __future__ import annotations

from typing import Final

from holdfast import wire

STREAM_PATH: Final = f"{wire.API_PREFIX}/stream"
STREAM_VERSION: Final = 1

HELLO: Final = 0
"""The type of the first message that a node sends on a stream."""
OPEN: Final = 1
RENEW: Final = 2
CLOSE: Final = 3
ACQUIRE: Final = 4
RELEASE: Final = 5
CANCEL: Final = 6
COMPLETE: Final = 7
CHECKPOINT: Final = 8
REFUSED: Final = 9
"""The response type for an operation that failed or has an unknown outcome, with the HTTP status and problem."""
ENDED: Final = 10
"""The type of the notification that a session of this connection has ended, with all its holds."""
FORCED: Final = 11
"""The type of the notification that an operator force-released holds of a session of this connection."""

WATCH: Final = 12
"""The request type that subscribes to lock events. The response gives the starting revision."""
EVENTS: Final = 13
"""The message type that carries lock events from the node, or flow-control credit from the client."""
UNWATCH: Final = 14
"""The request type that cancels a subscription to lock events."""

LEADER: Final = 15
"""The type of the notification that gives the name and URL of a new leader."""

MEMBERS: Final = 16
"""The type of the notification that gives the URLs of all nodes after a membership change."""

EVENTS_WINDOW_MAX: Final = 1_024
"""The maximum number of in-flight events per watch. Later events wait in the event log."""
WATCHES_MAX: Final = 16
"""The maximum number of watches per connection."""

WINDOW: Final = 16_384
"""The maximum number of pending operations per connection, including waiting acquires. Further ones get `overloaded`."""
FRAME_OPERATIONS_MAX: Final = 512
"""The maximum number of operations per frame, so that a node handles a frame in a few milliseconds."""
FRAME_BYTES_MAX: Final = 256 * 1024
"""The maximum size of a frame sent to a node: eight times the largest operation (64 keys of 512 bytes)."""

CLOSE_GOING_AWAY: Final = 1001
"""The WebSocket close code of a node that is shutting down; connect to another node."""
CLOSE_PROTOCOL: Final = 1002
"""The WebSocket close code for a malformed frame."""
CLOSE_TOO_BIG: Final = 1009
"""The WebSocket close code for a frame that exceeds `FRAME_BYTES_MAX` or `FRAME_OPERATIONS_MAX`."""
