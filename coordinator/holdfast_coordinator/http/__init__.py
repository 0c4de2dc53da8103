"""Version 1 of the coordinator's HTTP API, as specified by `openapi.yaml`.

`server` accepts connections, `auth` checks credentials and rights, `routes` holds the request handlers, and `stream`
serves the WebSocket protocol. Request and response types are in `holdfast.protocol`. The package reaches the node
through `NodePort`, and imports nothing from `raft`.

Mistakes to avoid:
* Applying read rights to the result of a query. Its order, selection and truncation would still reveal keys that the caller may not
  read. Pass `build_read_check` (`auth/visibility.py`) into the query.
* Enforcing a rule only in a middleware, or through aiohttp's view of a connection. A request on the fast path
  (`server/fast_path.py`) passes no middleware, and aiohttp takes its connection for idle even while it waits for a lock. A rule
  that ends requests in progress, such as a revoked credential, also belongs in `HttpConnection` (`server/connections.py`).

A new call needs its path in `openapi.yaml`, the names of its messages in tools/wire_schemas.yaml, its right in `auth/rights.py`
(or no node starts), and a row in tests/coordinator/http/auth/test_access.py. Its handler passes the keys to `authorize`, and
redacts keys with `auth/visibility.py`.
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
