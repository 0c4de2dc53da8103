"""Who may call the console of a store: the checks of Host and Origin, and the token.

The token reaches the page in the fragment of its URL. It is not a cookie, which a browser would send to every local port.

It has 256 random bits, and the page moves it from the address bar to the tab's session storage. Other users can read a browser's
arguments. So a browser that the command starts gets a launch code in place of the token, which works once, within two minutes.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from aiohttp import hdrs, web

from holdfast.protocol.hosts import is_local_host_header

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler

    from holdfast.runtime.clock import Clock

HOST: Final = "127.0.0.1"
SECRET_BYTES: Final = 32
LAUNCH_SECONDS: Final = 120.0
"""How long a launch code is valid: enough for a browser to start."""


@web.middleware
async def refuse_other_sites(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse a request of another site's page, also if that site has made its own name resolve to this machine."""
    host = request.headers.get(hdrs.HOST, "")
    own_origin = f"http://{host}"
    if not is_local_host_header(host) or request.headers.get(hdrs.ORIGIN, own_origin) != own_origin:
        raise web.HTTPForbidden(
            text=f"This console answers only its own page, at {HOST} or localhost."
        )
    return await handler(request)


class Access:
    """The token of one run of `holdfast ui`, and the launch code that a browser can exchange for it.

    Every user of a machine can read the arguments with which a browser was started. So these have the code, which works once.
    """

    def __init__(self, clock: Clock) -> None:
        self.token: Final = secrets.token_urlsafe(SECRET_BYTES)
        self._clock = clock
        self._launch_code: str | None = None
        self._launch_ends_at = 0.0

    def issue_launch_code(self) -> str:
        """Return a new launch code, which replaces an earlier one."""
        self._launch_code = secrets.token_urlsafe(SECRET_BYTES)
        self._launch_ends_at = self._clock.now() + LAUNCH_SECONDS
        return self._launch_code

    def redeem_launch_code(self, authorization: str) -> bool:
        """Return whether an Authorization header has the valid launch code, and use that code up."""
        if self._launch_code is None or self._clock.now() >= self._launch_ends_at:
            return False
        if not _carries(authorization, self._launch_code):
            return False
        self._launch_code = None
        return True

    def accepts(self, authorization: str) -> bool:
        """Return whether an Authorization header has the token."""
        return _carries(authorization, self.token)


def _carries(authorization: str, secret: str) -> bool:
    return authorization.isascii() and secrets.compare_digest(authorization, f"Bearer {secret}")
