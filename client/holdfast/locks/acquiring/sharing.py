"""Which transport a core uses on its event loop, and who closes it.

A core gets a new transport for each loop. The unpickled copies of a client share one for each loop, because a worker may keep a
copy for each of its tasks. A transport that a test has supplied serves all loops. A transport's last user closes it.
"""

from __future__ import annotations

import asyncio
import weakref
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime import forks
from holdfast.stores.connection.admission import Admission
from holdfast.stores.connection.endpoints import Endpoints

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.locks.settings import Settings
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.transport import Transport


@dataclass(eq=False)
class SharedTransport:
    """A transport with its choice of node and its hedger, as the fields of `requester`, and the cores that use it."""

    requester: Requester
    users: set[object] = field(default_factory=set)


_of_copies: Final = forks.ProcessLocal[weakref.WeakValueDictionary[object, SharedTransport]](
    weakref.WeakValueDictionary
)


class TransportUse:
    """One core's use of a transport. `given` is a transport that the client's ports supply."""

    def __init__(
        self,
        requester: Requester,
        make_transport: Callable[[Endpoints], Transport],
        settings: Settings,
        given: SharedTransport | None,
    ) -> None:
        self._requester = requester
        self._make_transport = make_transport
        self._settings = settings
        self._is_given = given is not None
        self._shared = given or SharedTransport(requester)

    def connect(self, loop: object, *, is_first: bool) -> None:
        """Give the core's requester its transport for `loop`."""
        requester = self._requester
        if self._settings.is_copy and not self._is_given:
            key = self._settings.connection_key, loop
            shared = _of_copies.get().get(key)
            if shared is None or not shared.users:
                endpoints = Endpoints(self._settings.endpoints, requester.draw)
                transport = self._make_transport(endpoints)
                shared = SharedTransport(
                    replace(requester, transport=transport, endpoints=endpoints)
                )
            self._shared = _of_copies.get()[key] = shared
            source = shared.requester
            requester.transport, requester.endpoints = source.transport, source.endpoints
            requester.hedger = source.hedger
        elif not (is_first or self._is_given):
            requester.transport = self._make_transport(requester.endpoints)
        self._shared.users.add(self)
        if not is_first:  # the unfinished tasks of a closed loop have not given their places back
            old = requester.admission
            requester.admission = Admission(old.capacity, old.timeout)

    def disconnect(self, *, is_final: bool) -> Coroutine[Any, Any, None]:
        """Stop using the present transport, because the loop ends or, if `is_final`, the core closes. This is safe to repeat."""
        if is_final or not self._is_given:
            self._shared.users.discard(self)
            if not self._shared.users:
                return self._requester.transport.aclose()
        return asyncio.sleep(0)
