"""Client settings, and the replaceable clock, randomness and transport of a client.

Settings can be pickled, so a spawned process builds its own client from them, without any locks. The TLS context is rebuilt
there from its files.
"""

from __future__ import annotations

import math
import os
import random
import socket
from dataclasses import dataclass, field, fields, replace
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.locks.options import check_ttl, is_number
from holdfast.locks.sessions.hold import Hooks
from holdfast.locks.sessions.known_cluster import KnownCluster, recall_cluster
from holdfast.protocol.bearer import find_bearer_token_error
from holdfast.runtime.clock import BootClock, Clock
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.session_ids import new_session_id
from holdfast.runtime.text.small_files import read_env_variable
from holdfast.stores import capabilities
from holdfast.stores.address import parse_store_address
from holdfast.stores.connection.credentials import (
    credentials_from_environment,
    has_tls_variables,
    tls_context,
)
from holdfast.stores.connection.endpoints import parse_endpoints
from holdfast.stores.connection.transport import Encoding, Transport
from holdfast.stores.store_address import SqlEngine, SqlUrl, StoreAddress

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Hashable, Sequence

TTL_SECONDS: Final = 10.0
"""The default lease: long enough for a leader election or a GC pause, and short enough to wait out after a crash."""
TIMEOUT_SECONDS: Final = 15.0
"""The default request timeout, which outlasts a leader election, a hung node or a restart of a local cluster."""
HOST_BYTES_MAX: Final = 200
"""The length of the host name in a default owner, which must fit `wire.OWNER_BYTES_MAX`."""
ENV_ENDPOINTS: Final = "HOLDFAST_ENDPOINTS"


class Omitted(Enum):
    """The sentinel for an omitted `endpoints` argument. None is an error, because it usually comes from an unset variable."""

    FROM_ENVIRONMENT = ENV_ENDPOINTS


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated arguments of `connect`."""

    endpoints: tuple[str, ...]
    ttl: float = TTL_SECONDS
    owner: str | None = None
    timeout: float = TIMEOUT_SECONDS
    encoding: Encoding = "json"
    stream: bool = True
    """Whether to multiplex requests over a WebSocket when the node supports it."""
    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    hooks: Hooks = field(default_factory=Hooks)
    on_renewed: Callable[[float], object] | None = None
    store: StoreAddress | None = None
    """The address of the memory, SQL or Redis store, or None for a cluster."""
    known_cluster: KnownCluster | None = field(default=None, compare=False, repr=False)
    """The remembered cluster id, or None for a store. It is part of the settings so that it survives a fork."""
    is_copy: bool = field(default=False, compare=False, repr=False)
    """Whether the settings were unpickled. Such clients share their connections, and close a session that is idle."""

    @property
    def connection_key(self) -> Hashable:
        """A value that is equal for settings that lead to the same connections."""
        tls = repr(getattr(self.tls, "holdfast_paths", None))
        return self.endpoints, self.store, self.timeout, self.encoding, self.stream, self.token, tls

    @property
    def shown_owner(self) -> str:
        """The owner name for new sessions: the configured `owner`, or else the current process's `hostname:pid`."""
        return process_owner() if self.owner is None else self.owner

    def __reduce__(self) -> tuple[Callable[[dict[str, Any]], Settings], tuple[dict[str, Any]]]:
        """Pickle the settings; raise `TypeError` for a memory store, an engine or a TLS context that cannot be rebuilt."""
        if self.store is not None and self.store.capabilities.store.startswith("memory"):
            raise TypeError(
                f"a client of {self.store.shown} cannot be pickled and stays in its process; for several processes use "
                "sqlite:////path/locks.db or a cluster"
            )
        if self.store is not None and self.store.engine is not None:
            raise TypeError(
                "a client that was given a SQLAlchemy engine cannot be pickled; give it the address as text, or create the "
                "client in the other process"
            )
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        values["tls"] = getattr(self.tls, "holdfast_paths", None)
        if self.tls is not None and values["tls"] is None:
            raise TypeError(
                "this TLS context cannot be pickled; create it with holdfast.tls_context, "
                "or create the client in the other process"
            )
        return _unpickle_settings, (values,)


def process_owner() -> str:
    """Return the default lock owner, `hostname:pid`, which identifies the process but not the user."""
    host = socket.gethostname().encode(errors="replace")[:HOST_BYTES_MAX].decode(errors="ignore")
    return f"{host}:{os.getpid()}"


def _unpickle_settings(values: dict[str, Any]) -> Settings:
    tls = values["tls"]
    replaced: dict[str, Any] = {"tls": None if tls is None else tls_context(**tls), "is_copy": True}
    return Settings(**(values | replaced))


@dataclass(frozen=True, slots=True)
class Ports:
    """The clock, randomness, session id generator and transport of a client, which tests may replace."""

    clock: Clock = field(default_factory=BootClock)
    draw: Callable[[], float] = field(default_factory=lambda: random.SystemRandom().random)
    new_session_id: Callable[[], str] = field(default_factory=lambda: new_session_id)
    transport: Transport | None = None


def settings_of(
    endpoints: str | Sequence[str] | SqlUrl | SqlEngine | Omitted,
    *,
    ttl: Duration,
    owner: str | None,
    timeout: Duration,
    encoding: Encoding = "json",
    token: str | None = None,
    tls: ssl.SSLContext | None = None,
    hooks: Hooks,
    stream: bool = True,
    require: str | Sequence[str] = (),
    on_renewed: Callable[[float], object] | None = None,
) -> Settings:
    """Validate the arguments of `connect` and return them as settings.

    Raises `ValueError` or `TypeError` for an invalid argument, and `Unsuitable` if the store does not meet `require`.
    """
    ttl, timeout = to_seconds(ttl), to_seconds(timeout)
    check_ttl(ttl)
    if not (is_number(timeout) and timeout > 0 and math.isfinite(timeout)):
        raise ValueError(f"timeout must be a positive number of seconds, not {timeout!r}")
    if encoding not in ("json", "msgpack"):
        raise ValueError(f"encoding must be 'json' or 'msgpack', not {encoding!r}")
    if token is not None and (reason := find_bearer_token_error(token)) is not None:
        raise ValueError(f"the bearer token {reason}")
    if isinstance(endpoints, Omitted):
        endpoints = _read_address_of_environment()
    given: object = endpoints
    if given is None:
        raise TypeError("endpoints must be an address, not None: is the variable set?")
    store = parse_store_address(endpoints)
    if store is not None and (token is not None or tls is not None):
        raise ValueError(
            "token and tls apply only to a cluster; put a store's credentials in its address"
        )
    capabilities.check_requirements(
        capabilities.CLUSTER if store is None else store.capabilities, require
    )
    if store is None:
        if _is_cluster_of_environment(cast("str | Sequence[str]", endpoints)):
            token, tls = _add_credentials_of_environment(token, tls)
        # Another address does not get the environment's files, but whoever has set them expects a token to be encrypted.
        has_tls = tls is not None or (token is not None and has_tls_variables(os.environ))
        shown = parse_endpoints(cast("str | Sequence[str]", endpoints), has_tls=has_tls)
    else:
        shown = (store.shown,)
        store = replace(store, requires_disk=capabilities.is_disk_required(require))
    return Settings(
        endpoints=shown,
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
        known_cluster=recall_cluster(shown, token) if store is None else None,
    )


def _read_address_of_environment() -> str:
    endpoints = read_env_variable(os.environ, ENV_ENDPOINTS)
    if endpoints is None:
        raise TypeError(
            f"no endpoints were given, and {ENV_ENDPOINTS} is not set; pass an address, or source the env.sh of `holdfast init`"
        )
    return endpoints


def _is_cluster_of_environment(endpoints: str | Sequence[str]) -> bool:
    """Return whether the environment lists every node of `endpoints` in the same spelling, so that its credentials are for them."""
    listed = read_env_variable(os.environ, ENV_ENDPOINTS)
    return listed is not None and _split_nodes(endpoints) <= _split_nodes(listed)


def _split_nodes(endpoints: str | Sequence[str]) -> set[str]:
    parts = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    return {str(each).strip().rstrip("/") for each in parts} - {""}


def _add_credentials_of_environment(
    token: str | None, tls: ssl.SSLContext | None
) -> tuple[str | None, ssl.SSLContext | None]:
    """Return the token and the TLS context of the environment. A given `token` or `tls` takes precedence."""
    if token is not None and tls is not None:
        return token, tls
    found = credentials_from_environment(os.environ)
    return token or found.token, tls or found.tls
