"""The choice of the node of a Redis Cluster to which a client connects. All keys share a slot, so one node serves every call.

Invariants:
* `MOVED` is followed, and `ASK` never is. A script declares only the key `PREFIX`, which never exists. While the slot moves, its
  source therefore answers `ASK` whichever keys it still has, and its target answers `MOVED`, so no script sees a part of the keys.
* After failures the client alternates between the given address and the node that it followed last. Either may be the dead one.

A followed node gets the address's credentials and TLS options. To announce a host name for its certificate, it needs
`cluster-announce-hostname` and `cluster-preferred-endpoint-type hostname`. `CLUSTER KEYSLOT {holdfast}:` shows the slot.

The client knows no other nodes, so the given address should always lead to a live one, as a provider's configuration endpoint does.
"""

from __future__ import annotations

import re
from typing import Any, Final

Node = tuple[str, int]

SILENCE_SECONDS: Final = 1.0
"""A call that is cancelled after this long counts as a failure of its node. Callers give up before the socket times out."""
_TARGET: Final = re.compile(r" \[?([\w.:%-]*)\]?:(\d+)$")


class Route:
    """The host and port for a client's connections. `node` is None until the first redirection."""

    def __init__(self, settings: dict[str, Any]) -> None:
        """Start at the address in the connection `settings`."""
        self.node: Node | None = None
        self._followed: Node | None = None
        self._given: Node = settings.get("host", "localhost"), int(settings.get("port", 6379))
        self._is_tcp = "path" not in settings

    def follow(self, message: str) -> bool:
        """Go to the node that a `MOVED` error names, and return whether that is possible. An empty host means the current one."""
        if not (self._is_tcp and (target := _TARGET.search(message))):
            return False
        self.node = self._followed = target[1] or (self.node or self._given)[0], int(target[2])
        return True

    def leave(self, failed: Node | None) -> None:
        """Go to the other known node, unless another call has already left the node that `failed`."""
        if failed is not None and failed == self.node:
            self.node = self._followed if failed == self._given else self._given
