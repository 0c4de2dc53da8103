"""Authentication and the setup commands (HELLO, AUTH, CLIENT, SELECT) of a Redis connection.

INFO, CLIENT, COMMAND, CONFIG GET and WAIT serve only what clients need to connect. Nothing here reads the lock table or does I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast._version import __version__
from holdfast_coordinator.access import (
    UNRESTRICTED_IDENTITY,
    Identity,
    IdentityRegistry,
    Right,
    hash_token,
)
from holdfast_coordinator.http.auth.authentication import find_identity
from holdfast_coordinator.redis.commands import command_table
from holdfast_coordinator.redis.commands.arguments import (
    parse_database,
    quote_argument,
    require_argument_count,
)
from holdfast_coordinator.redis.commands.command_names import CLIENT_SUBCOMMANDS
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.protocol import OK
from holdfast_coordinator.redis.view import Caller

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.redis.protocol import Reply

REDIS_VERSION: Final = b"8.4.0"
"""The Redis version reported to clients; from 8.4 on they use SET IFEQ and DELEX instead of transactions."""


class ClientConnectionState:
    """The identity, client name, database and RESP version of one Redis connection.

    `certificate` is the verified TLS client certificate, if any. `node_count` is the size of the cluster.
    """

    def __init__(
        self,
        access: IdentityRegistry | None,
        certificate: dict[str, object] | None,
        peer: str,
        client_id: int,
        node_count: int,
    ) -> None:
        self.identity = (
            UNRESTRICTED_IDENTITY if access is None else find_identity(access, [], certificate)
        )
        self.version = 2
        self._database = 0
        self._access = access
        self._certificate = certificate
        self._token_digest: bytes | None = None
        """The digest of the token with which the client last authenticated."""
        self._peer = peer
        self._client_id = client_id
        self._node_count = node_count
        self._name = b""
        self._library = b""
        self._cached_caller: Caller | None = None
        """The cached `caller`, or None after a command that may have changed it."""

    def handle_command(self, name: bytes, arguments: list[bytes]) -> Reply:
        """Run one of the `HANDSHAKE_COMMANDS` and return its reply, or raise `CommandError` or `RequestRefused`."""
        self._cached_caller = None
        return HANDSHAKE_COMMANDS[name](self, arguments)

    def apply_access(self, access: IdentityRegistry) -> bool:
        """Authenticate the connection again under new identities; return False if it has lost a right and must close."""
        before, digest = self.identity, self._token_digest
        self._access, self._cached_caller = access, None
        if digest is None:
            self.identity = find_identity(access, [], self._certificate)
        else:
            self.identity = access.identify_by_digest(digest)
        return before is None or (self.identity is not None and self.identity.covers(before))

    @property
    def caller(self) -> Caller:
        """The authenticated caller; raises `CommandError` before authentication."""
        if self._cached_caller is None:
            if self.identity is None:
                raise CommandError("NOAUTH Authentication required.")
            can_access_all_keys = self.identity.can_access_all_keys(Right.ACQUIRE)
            self._cached_caller = Caller(
                self.identity, self._owner_display_name, can_access_all_keys, self._database
            )
        return self._cached_caller

    @property
    def _owner_display_name(self) -> str:
        """The owner shown in lock listings: the client's name, or else its library and address."""
        name = self._name.decode(errors="replace")
        if name:
            return name
        library = self._library.decode(errors="replace") or "Redis client"
        return f"{library} at {self._peer}"

    def _handle_hello(self, arguments: list[bytes]) -> Reply:
        version = self.version
        if arguments:
            if arguments[0] not in (b"2", b"3"):
                raise CommandError("NOPROTO unsupported protocol version")
            version = int(arguments[0])
        options = arguments[1:]
        name = None
        while options:
            option = options.pop(0).upper()
            if option == b"AUTH" and len(options) >= 2:
                self._authenticate(options.pop(1), options.pop(0))
            elif option == b"SETNAME" and options:
                name = _validate_client_name(options.pop(0))
            else:
                raise CommandError("ERR Syntax error in HELLO")
        if self.identity is None:
            raise CommandError("NOAUTH Authentication required: HELLO 3 AUTH <user> <password>")
        self.version = version
        self._name = self._name if name is None else name
        return {
            b"server": b"redis",
            b"version": REDIS_VERSION,
            b"proto": version,
            b"id": self._client_id,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    def _handle_auth(self, arguments: list[bytes]) -> Reply:
        if not 1 <= len(arguments) <= 2:
            raise CommandError("ERR wrong number of arguments for 'auth' command")
        self._authenticate(arguments[-1], arguments[0] if len(arguments) == 2 else b"default")
        return OK

    def _authenticate(self, token: bytes, user: bytes) -> None:
        """Authenticate with a bearer token as the password, and the identity's name or `default` as the user."""
        if self._access is None:
            raise CommandError(
                "ERR AUTH was sent, but authentication is disabled; remove the password, or set access in cluster.yml"
            )
        digest = hash_token(token)
        identity: Identity | None = self._access.identify_by_digest(digest)
        if identity is None or user not in (b"default", b"", (identity.name or "").encode()):
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self.identity, self._token_digest = identity, digest

    def _handle_select(self, arguments: list[bytes]) -> Reply:
        self._database = parse_database(require_argument_count(arguments, 1, b"select")[0])
        return OK

    def _handle_client_command(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        match option, arguments[1:]:
            case b"ID", []:
                return self._client_id
            case b"GETNAME", []:
                return self._name or None
            case b"SETNAME", [name]:
                self._name = _validate_client_name(name)
                return OK
            case b"SETINFO", [attribute, value]:
                if attribute.upper() == b"LIB-NAME":
                    self._library = _validate_client_name(value)
                return OK
            case b"NO-EVICT" | b"NO-TOUCH", [_]:
                return OK
        detail = f"CLIENT {quote_argument(option)} is not supported here"
        if option in CLIENT_SUBCOMMANDS:
            raise RequestRefused(f"REFUSED {detail}")
        raise CommandError(f"ERR {detail}")

    def _describe_commands(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        if option == b"COUNT":
            return len(command_table.COMMANDS) + len(HANDSHAKE_COMMANDS)
        return {} if option == b"DOCS" else []

    def _handle_config(self, arguments: list[bytes]) -> Reply:
        if arguments and arguments[0].upper() == b"GET":
            return {}
        raise RequestRefused("REFUSED CONFIG cannot change settings; edit cluster.yml instead")

    def _handle_wait(self, arguments: list[bytes]) -> Reply:
        """Handle WAIT by returning the number of followers in a quorum, which every write has already reached."""
        require_argument_count(arguments, 2, b"wait")
        return self._node_count // 2


def describe_server(*, is_serving: bool) -> bytes:
    """Return the reply to INFO. A node that cannot serve locks appears as a loading replica, which health checks reject."""
    lines = [
        b"# Server",
        b"redis_version:" + REDIS_VERSION,
        b"redis_mode:standalone",
        b"arch_bits:64",
        b"holdfast_version:" + __version__.encode(),
        b"# Replication",
        b"role:master" if is_serving else b"role:slave\r\nmaster_link_status:down",
        b"connected_slaves:0",
        b"# Persistence",
        b"loading:%d" % (not is_serving),
        b"# Cluster",
        b"cluster_enabled:0",
    ]
    return b"\r\n".join(lines) + b"\r\n"


def _validate_client_name(text: bytes) -> bytes:
    detail = f"a client name must be at most {wire.CONTEXT_BYTES_MAX} printable characters"
    if not text.decode(errors="replace").isprintable():
        raise CommandError(f"ERR {detail}")
    if len(text) > wire.CONTEXT_BYTES_MAX:
        raise RequestRefused(f"REFUSED {detail}")
    return text


HANDSHAKE_COMMANDS: Final[dict[bytes, Callable[[ClientConnectionState, list[bytes]], Reply]]] = {
    b"HELLO": ClientConnectionState._handle_hello,
    b"AUTH": ClientConnectionState._handle_auth,
    b"SELECT": ClientConnectionState._handle_select,
    b"CLIENT": ClientConnectionState._handle_client_command,
    b"COMMAND": ClientConnectionState._describe_commands,
    b"CONFIG": ClientConnectionState._handle_config,
    b"WAIT": ClientConnectionState._handle_wait,
}
"""The handlers of the connection setup commands, by command name."""
