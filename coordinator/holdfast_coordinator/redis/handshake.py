"""Who is on a connection, and what clients ask when they connect.

Rule: pure; nothing here looks at a lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast._version import __version__
from holdfast_coordinator.access import EVERYBODY, Access, Identity, Right
from holdfast_coordinator.http.auth.authentication import find
from holdfast_coordinator.redis.commands import COMMANDS, exactly, integer, shown
from holdfast_coordinator.redis.protocol import OK
from holdfast_coordinator.redis.view import Caller, CommandError

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.redis.protocol import Reply

REDIS_VERSION: Final = b"8.4.0"
"""Clients go by it: from 8.4 on they use SET IFEQ and DELEX in place of transactions."""


class Introduction:
    """`certificate`: what TLS has verified of the caller, if anything. `nodes`: how many the cluster has. `version`: of the
    protocol."""

    def __init__(
        self,
        access: Access | None,
        certificate: dict[str, object] | None,
        peer: str,
        number: int,
        nodes: int,
    ) -> None:
        self.identity = EVERYBODY if access is None else find(access, [], certificate)
        self.version = 2
        self._access = access
        self._peer = peer
        self._number = number
        self._nodes = nodes
        self._name = b""
        self._library = b""
        self.known: Caller | None = None
        """The caller, as asked for last; None: something has changed since."""

    def answer(self, name: bytes, arguments: list[bytes]) -> Reply:
        """To one of `ASKED`. Raises `CommandError`."""
        self.known = None
        return ASKED[name](self, arguments)

    @property
    def caller(self) -> Caller:
        """Raises `CommandError` before the client has said who it is."""
        if self.known is None:
            if self.identity is None:
                raise CommandError("NOAUTH Authentication required.")
            may_all = self.identity.may_all(Right.ACQUIRE)
            self.known = Caller(self.identity, self._owner, may_all)
        return self.known

    @property
    def _owner(self) -> str:
        """How `holdfast ls` shows the holder: by the name that the client gave itself, else by its library and where it is."""
        name = self._name.decode(errors="replace")
        if name:
            return name
        library = self._library.decode(errors="replace") or "Redis client"
        return f"{library} at {self._peer}"

    def _hello(self, arguments: list[bytes]) -> Reply:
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
                name = _name(options.pop(0))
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
            b"id": self._number,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    def _auth(self, arguments: list[bytes]) -> Reply:
        if not 1 <= len(arguments) <= 2:
            raise CommandError("ERR wrong number of arguments for 'auth' command")
        self._authenticate(arguments[-1], arguments[0] if len(arguments) == 2 else b"default")
        return OK

    def _authenticate(self, token: bytes, user: bytes) -> None:
        """The password is the bearer token of an identity of `access`; the user is its name, or `default`."""
        if self._access is None:
            raise CommandError(
                "ERR AUTH was sent, and this cluster asks nobody who they are (access in cluster.yml)"
            )
        identity: Identity | None = self._access.of_bearer(token)
        if identity is None or user not in (b"default", b"", (identity.name or "").encode()):
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self.identity = identity

    def _echo(self, arguments: list[bytes]) -> Reply:
        return exactly(arguments, 1, "echo")[0]

    def _select(self, arguments: list[bytes]) -> Reply:
        """All databases are the one lock table."""
        if integer(exactly(arguments, 1, "select")[0]) < 0:
            raise CommandError("ERR DB index is out of range")
        return OK

    def _info(self, _arguments: list[bytes]) -> Reply:
        lines = [
            b"# Server",
            b"redis_version:" + REDIS_VERSION,
            b"redis_mode:standalone",
            b"arch_bits:64",
            b"holdfast_version:" + __version__.encode(),
            b"# Replication",
            b"role:master",
            b"connected_slaves:0",
            b"# Persistence",
            b"loading:0",
            b"# Cluster",
            b"cluster_enabled:0",
        ]
        return b"\r\n".join(lines) + b"\r\n"

    def _client(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        match option, arguments[1:]:
            case b"ID", []:
                return self._number
            case b"GETNAME", []:
                return self._name or None
            case b"SETNAME", [name]:
                self._name = _name(name)
                return OK
            case b"SETINFO", [attribute, value]:
                if attribute.upper() == b"LIB-NAME":
                    self._library = _name(value)
                return OK
            case b"NO-EVICT" | b"NO-TOUCH", [_]:
                return OK
        raise CommandError(f"ERR CLIENT {shown(option)} is not supported here")

    def _command(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        if option == b"COUNT":
            return len(COMMANDS) + len(ASKED)
        return {} if option == b"DOCS" else []

    def _config(self, arguments: list[bytes]) -> Reply:
        if arguments and arguments[0].upper() == b"GET":
            return {}
        raise CommandError("ERR the configuration is cluster.yml")

    def _wait(self, arguments: list[bytes]) -> Reply:
        """Every answer has waited for a majority, which is this many nodes besides one."""
        exactly(arguments, 2, "wait")
        return self._nodes // 2


def _name(text: bytes) -> bytes:
    if len(text) > wire.CONTEXT_BYTES_MAX or not text.decode(errors="replace").isprintable():
        raise CommandError(f"ERR a name has up to {wire.CONTEXT_BYTES_MAX} printable characters")
    return text


ASKED: Final[dict[bytes, Callable[[Introduction, list[bytes]], Reply]]] = {
    b"HELLO": Introduction._hello,
    b"AUTH": Introduction._auth,
    b"ECHO": Introduction._echo,
    b"SELECT": Introduction._select,
    b"INFO": Introduction._info,
    b"CLIENT": Introduction._client,
    b"COMMAND": Introduction._command,
    b"CONFIG": Introduction._config,
    b"WAIT": Introduction._wait,
}
"""What is answered here."""
