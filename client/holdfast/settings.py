"""The settings of a client: the checked arguments of `connect`, and the ports to clock, network and randomness.

Rule: values only, and no I/O. Settings can be pickled: a process that is started with a client as an argument (spawn, forkserver)
makes its own client from them, which holds no locks. Objects that belong to one process, such as a TLS context, are made again
there.
"""

from __future__ import annotations

import math
import random
import secrets
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final

from holdfast.connection.attempts import Transport
from holdfast.connection.credentials import TlsFiles, files_of
from holdfast.connection.http import Encoding, parse_endpoints
from holdfast.grant import Hooks
from holdfast.options import check_ttl, is_number
from holdfast.protocol.bearer import why_no_bearer
from holdfast.runtime.clock import BootClock, Clock
from holdfast.stores import capabilities
from holdfast.stores.address import parse_store
from holdfast.stores.store_address import StoreAddress

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Sequence

TTL_SECONDS: Final = 10.0
"""Long enough for an election and a pause of the garbage collector, short enough to wait for after a crash."""
TIMEOUT_SECONDS: Final = 15.0
"""Rides out an election, a node that hangs, and a restart of the whole cluster on one machine."""
SESSION_ID_BYTES: Final = 16
"""128 random bits, because a caller that knows the id may act as the session."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What `connect` was told."""

    endpoints: tuple[str, ...]
    ttl: float = TTL_SECONDS
    owner: str | None = None
    timeout: float = TIMEOUT_SECONDS
    encoding: Encoding = "json"
    stream: bool = True
    """Whether the calls to a cluster go over one connection to a node, where that is possible."""
    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    hooks: Hooks = field(default_factory=Hooks)
    on_renewed: Callable[[float], object] | None = None
    store: StoreAddress | None = None
    """Where the locks are, if not in a cluster."""

    def __reduce__(self) -> tuple[Callable[[dict[str, Any]], Settings], tuple[dict[str, Any]]]:
        """On the way to another process. Raises `TypeError` for what would be something else there."""
        if self.store is not None and self.store.capabilities.store.startswith("memory"):
            raise TypeError(
                f"a client of {self.store.shown} stays in its process, and so do its locks; for several processes take "
                "sqlite:///locks.db or a cluster"
            )
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        if self.tls is not None:
            values["tls"] = files_of(self.tls)
            if values["tls"] is None:
                raise TypeError(
                    "a TLS context cannot go to another process: make it with holdfast.tls_context, which is done again "
                    "there from its files, or make the client in that process"
                )
        return _arrived, (values,)


def _arrived(values: dict[str, Any]) -> Settings:
    tls = values["tls"]
    return Settings(**(values | {"tls": tls.context() if isinstance(tls, TlsFiles) else None}))


@dataclass(frozen=True, slots=True)
class Ports:
    """Time, randomness, identity and network; tests and the simulator replace them."""

    clock: Clock = field(default_factory=BootClock)
    draw: Callable[[], float] = field(default_factory=lambda: random.SystemRandom().random)
    new_session_id: Callable[[], str] = field(
        default_factory=lambda: lambda: secrets.token_hex(SESSION_ID_BYTES)
    )
    transport: Transport | None = None


def settings_of(
    endpoints: str | Sequence[str],
    *,
    ttl: float,
    owner: str | None,
    timeout: float,
    encoding: Encoding,
    token: str | None,
    tls: ssl.SSLContext | None,
    hooks: Hooks,
    stream: bool = True,
    require: str | Sequence[str] = (),
    on_renewed: Callable[[float], object] | None = None,
) -> Settings:
    """Checked settings. Raises `ValueError`, `TypeError`, and `Unsuitable` for a store that does not give what `require` says."""
    check_ttl(ttl)
    if not (is_number(timeout) and timeout > 0 and math.isfinite(timeout)):
        raise ValueError(f"timeout is a positive number of seconds, not {timeout!r}")
    if encoding not in ("json", "msgpack"):
        raise ValueError(f"encoding is 'json' or 'msgpack', not {encoding!r}")
    if token is not None and (why_not := why_no_bearer(token)) is not None:
        raise ValueError(f"the bearer token {why_not}")
    given: object = endpoints
    if given is None:
        raise TypeError("no address was given, but None: is the variable set that it comes from?")
    store = parse_store(endpoints)
    if store is not None and (token is not None or tls is not None):
        raise ValueError(
            "token and tls are for the nodes of a cluster; a store has its credentials in its address"
        )
    capabilities.check(capabilities.CLUSTER if store is None else store.capabilities, require)
    return Settings(
        endpoints=parse_endpoints(endpoints) if store is None else (store.shown,),
        ttl=ttl,
        owner=owner,
        timeout=timeout,
        encoding=encoding,
        stream=stream,
        token=token,
        tls=tls,
        hooks=hooks,
        on_renewed=on_renewed,
        store=store,
    )
