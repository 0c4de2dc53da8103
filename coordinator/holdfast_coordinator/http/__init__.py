"""Version 1 of the coordinator's HTTP API, as specified by `openapi.yaml`.

`server` accepts connections, `auth` checks credentials and rights, `routes` holds the request handlers, and `stream`
serves the WebSocket protocol. Request and response types are in `holdfast.protocol`. The package reaches the node only
through `NodePort` and has no dependency on Raft.
"""

from holdfast.runtime.session_ids import new_session_id
from holdfast_coordinator.http.server.app import (
    HttpListenError,
    HttpServer,
    create_app,
    read_openapi_document,
    start_http,
)
from holdfast_coordinator.http.server.metrics import Metrics

__all__ = [
    "HttpListenError",
    "HttpServer",
    "Metrics",
    "create_app",
    "new_session_id",
    "read_openapi_document",
    "start_http",
]
