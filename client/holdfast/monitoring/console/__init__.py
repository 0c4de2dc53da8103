"""The web console, served at `/ui/` on every node as an ordinary client of the HTTP API.

For a SQL or Redis store, `holdfast ui` serves the same files (`cli/store_console/`), and `store.js` tells the page what exists.
A sentence about nodes, sessions or the history must then be absent, and on Redis also one about closed keys.

The files contain no cluster data and need no credential. The page runs only its own scripts, calls only its own node
and cannot be framed. `static/` holds the sources, with no build step; start at `main.js`. The vendored `preact.mjs` (13
KB, MIT licence) updates only the changed parts of the page, which preserves focus and typed text.

What the page cannot show:
* A waiter's deadline, which only the waiter's own process knows.
* The time of a hold without a quorum. A node without one shows its own copy of the locks, and the age of that copy.
* On a SQL or Redis store, a ranking of more than the first 1,000 locks by name. A prefix selects others.

If its node stops responding, the page moves to another one. While it has a bearer token, which it keeps only in memory, or an open
dialog, it only offers links. Its own links have lock keys after the `#`, which keeps them out of access logs.

The list of locks is polled every 2 s, and less often while the user is idle or the store is slow. If the store does not answer, the
page says so within two polls, keeps its data, and offers no action. On a cluster, it counts only the keys that the caller may read,
and has buttons only for what the caller may do. For a SQL store, a role with only SELECT on Holdfast's tables is enough without
`--allow-changes`, but a read-only server such as a standby is refused.
"""

from __future__ import annotations

import gzip
import hashlib
import importlib.resources
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aiohttp import hdrs, web

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from importlib.resources.abc import Traversable

INDEX_FILE: Final = "index.html"
CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "mjs": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
"""Content type by file extension; files with other extensions are not served."""

ICON_FILE: Final = "icon.svg"
"""The image that the console loads from other nodes to test whether they are reachable."""

CONTENT_SECURITY_POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)
"""The Content-Security-Policy that blocks script and markup injection even if the console has a bug."""

_RESPONSE_HEADERS: Final = {
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-cache",  # always revalidate, so that an upgrade shows immediately
    "Vary": "Accept-Encoding",
}


@dataclass(frozen=True, slots=True)
class StaticFile:
    """A console file held in memory with its gzipped form, content type and ETag."""

    body: bytes
    gzipped: bytes
    content_type: str
    etag: str


class ConsoleHandlers:
    """HTTP handlers that serve the web console's static files from memory.

    `nodes` returns the URLs of the cluster's nodes, from which the page may load images.
    """

    def __init__(self, nodes: Callable[[], Iterable[str]]) -> None:
        self._nodes = nodes
        self._files = dict(_load_static_files(importlib.resources.files(__package__) / "static"))

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes of the web console."""
        return [
            web.get("/", _redirect_to_console),
            web.get("/ui", _redirect_to_console),
            web.get("/ui/", self.serve_file),
            web.get("/ui/{file:(?:[a-z_]+/)?[^/]+}", self.serve_file),  # at most one folder deep
        ]

    async def serve_file(self, request: web.Request) -> web.Response:
        """Serve a static file with security headers, ETag validation and optional gzip encoding."""
        name = request.match_info.get("file", INDEX_FILE)
        file = self._files.get(name)
        if file is None:
            raise web.HTTPNotFound
        images = " ".join(("img-src 'self'", *self._nodes()))
        headers = {
            **_RESPONSE_HEADERS,
            "Content-Security-Policy": f"{CONTENT_SECURITY_POLICY}; {images}",
            "Cross-Origin-Resource-Policy": "cross-origin" if name == ICON_FILE else "same-origin",
            "Content-Type": file.content_type,
            "ETag": file.etag,
        }
        if request.headers.get(hdrs.IF_NONE_MATCH) == file.etag:
            return web.Response(status=304, headers=headers)
        if "gzip" not in request.headers.get(hdrs.ACCEPT_ENCODING, ""):
            return web.Response(body=file.body, headers=headers)
        return web.Response(body=file.gzipped, headers=headers | {"Content-Encoding": "gzip"})


async def _redirect_to_console(request: web.Request) -> web.Response:
    """Redirect to the console with a relative URL, because a proxy may serve the node under a path prefix."""
    return web.Response(status=307, headers={"Location": "ui/", "Cache-Control": "no-store"})


def _load_static_files(folder: Traversable, prefix: str = "") -> Iterator[tuple[str, StaticFile]]:
    for each in folder.iterdir():
        if each.is_dir():
            yield from _load_static_files(each, f"{prefix}{each.name}/")
        elif content_type := CONTENT_TYPES.get(each.name.rpartition(".")[2]):
            body = each.read_bytes()
            digest = hashlib.blake2b(body, digest_size=12).hexdigest()
            gzipped = gzip.compress(body, 9, mtime=0)
            yield prefix + each.name, StaticFile(body, gzipped, content_type, f'W/"{digest}"')
