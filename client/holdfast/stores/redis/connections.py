"""Redis connection handling for redis-py 5.2 and later, and classification of servers and their errors.

Invariants:
* The retries of the library are switched off. The client decides what may be retried, under the request id.
* A connection with any error is closed: a response may still arrive on it, and another server may have taken over.
* An error is definite only if Redis finds it before a script, or at its first write (`REJECTION_CAUSES`). Any other error may
  come after a write, so the effect of the script is unknown.

`max_connections=` in a Redis address is redis-py's option for one pool. It does not count all of a client's connections, and
reserves none for renewals.
"""

from __future__ import annotations

import inspect
import re
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from redis import exceptions
from redis.asyncio import ConnectionPool
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from holdfast.runtime.late_threads import connect_with_lookup
from holdfast.stores.base import Refusal
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.redis.functions import PREFIX
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.stores.redis.route import Node

CONNECT_SECONDS: Final = 2.0
RESPONSE_TIMEOUT_SECONDS: Final = 5.0
"""The Redis response timeout. Scripts take microseconds, so reaching it means a frozen or unreachable server."""
CONNECTIONS_MAX: Final = 64
"""The maximum number of Redis connections of a client's event loop. More would only queue inside the server."""

SETUP_MISTAKES: Final[Mapping[str, str]] = {
    "unknown command": "the server is a Sentinel or has a command disabled; use the address of a primary that has the command",
    "SELECT is not allowed": "Redis in cluster mode has only database 0; end the address with /0",
    "DB index is out of range": "Redis has no database with this number; end the address with /0",
    "DENIED": "Redis is in protected mode; give its user a password",
}
"""The explanation of each error that shows a wrong address or configuration, by the error's first words."""
REJECTION_CAUSES: Final[Mapping[str, str]] = {
    **SETUP_MISTAKES,
    # Found at a script's first write, and at no later one: `scriptVerifyWriteCommandAllow` and `scriptVerifyOOM` of Redis 7 and
    # later; before that the role, the disk and the memory are judged once for a script.
    "READONLY": "Redis is a read-only replica; use the address of the primary",
    "OOM": "Redis is out of memory; free some, or raise maxmemory",
    "NOREPLICAS": "Redis has fewer replicas than min-replicas-to-write requires",
    "MISCONF": "Redis cannot save to its disk",
    # Found before a command of any kind is run (`processCommand`).
    "LOADING": "Redis is still loading its data",
    "BUSY": "Redis is busy with another client's script; SCRIPT KILL ends it",
    "MASTERDOWN": "Redis is a replica that has lost its primary",
    # Found when the node looks for the slot of the keys, before the script runs.
    "CLUSTERDOWN": "the Redis cluster is down",
    "TRYAGAIN": "the Redis cluster is moving these keys",
    "MOVED": "another node of the Redis cluster has these keys; give a TCP address, and let every node announce its host",
    "ASK": "the Redis cluster is moving these keys",
    "CROSSSLOT": "Redis does not map keys with the same hash tag to one slot",
}
"""The explanation of each Redis error code that guarantees that a script had no effect."""
_ACCESS_CODES: Final = {
    "NOAUTH": Code.UNAUTHENTICATED,
    "WRONGPASS": Code.UNAUTHENTICATED,
    "NOPERM": Code.FORBIDDEN,
}
_PACKED_KEYS: Final = f"$1\r\n1\r\n${len(PREFIX)}\r\n{PREFIX}\r\n"
"""The arguments `1` and `PREFIX` of EVALSHA, in Redis's wire format. Every script declares the prefix as its only key."""
_ACL_HINT: Final = f"; the ACL must allow ~{PREFIX}* and the commands in docs/operations/redis.md"
_CODE: Final = re.compile(rf"\b({'|'.join((*REJECTION_CAUSES, *_ACCESS_CODES))})\b")
_PERMISSION_ERROR: Final = re.compile(r"\bACL\b|NOPERM|user executing the script")
_CODES_BY_TYPE: Final[Mapping[type[exceptions.RedisError], str]] = {
    exceptions.ReadOnlyError: "READONLY",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.BusyLoadingError: "LOADING",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.TryAgainError: "TRYAGAIN",
    exceptions.MovedError: "MOVED",
    exceptions.AskError: "ASK",
    exceptions.ClusterCrossSlotError: "CROSSSLOT",
    exceptions.AuthenticationError: "WRONGPASS",
    exceptions.AuthenticationWrongNumberOfArgsError: "WRONGPASS",
    exceptions.NoPermissionError: "NOPERM",
}
"""The Redis error code of each redis-py exception type, since the library strips the code from their messages."""


class CommandRejected(Exception):
    """Redis rejected a command without executing it. `code` is the Redis error code."""

    def __init__(self, code: str, message: str) -> None:
        # The arguments of an unknown command include the secret session id.
        super().__init__(message.partition(", with args")[0])
        self.code = code

    def to_refusal(self, shown: str) -> Refusal:
        """Convert this rejection by the server at `shown` to a refusal that the client does not retry."""
        if self.code in _ACCESS_CODES:
            hint = _ACL_HINT if self.code == "NOPERM" else ""
            return Refusal(_ACCESS_CODES[self.code], f"{shown}: {self}{hint}")
        cause = REJECTION_CAUSES.get(self.code, "Redis rejects writes")
        return Refusal(Code.OVERLOADED, f"{cause} ({self})", lasting=True)


def default_settings(url: str) -> dict[str, Any]:
    """Return the settings of a connection to `url`, which the options in the URL override."""
    settings: dict[str, Any] = {"socket_connect_timeout": CONNECT_SECONDS, "decode_responses": True}
    if url.startswith("rediss:"):
        # Before 6.0 the library checks the host name only on request, and cannot without a certificate.
        settings["ssl_check_hostname"] = "ssl_cert_reqs=none" not in url.lower()
    return settings


def create_pool(url: str) -> ConnectionPool:
    """Create a lazy Redis connection pool. An unknown option in the URL raises `ValueError`."""
    try:
        _ = urlsplit(url).port
    except ValueError:  # its message could quote the start of the password
        raise ValueError(
            "the Redis address has an invalid port, or a password with ?, / or #; percent-encode the password"
        ) from None
    pool: ConnectionPool = ConnectionPool.from_url(
        url,
        max_connections=CONNECTIONS_MAX,
        socket_timeout=RESPONSE_TIMEOUT_SECONDS,
        retry=Retry(NoBackoff(), 0),
        **default_settings(url),
        **_build_maintenance_settings(),
    )
    try:
        pool.connection_class(**pool.connection_kwargs)  # this does not connect
    except (TypeError, exceptions.RedisError) as error:
        raise ValueError(
            f"the Redis address has an unknown option or value; correct or remove it ({error})"
        ) from None
    return pool


def _build_maintenance_settings() -> dict[str, Any]:
    """Return the pool's settings that turn maintenance notifications off, if this version of redis-py has them.

    The client reconnects and retries by itself. redis-py would ask for them on each connection, and log the usual refusal in
    a task of the client, where a logging filter that raises would fail the connection.
    """
    if "maint_notifications_config" not in inspect.signature(ConnectionPool).parameters:
        return {}
    from redis.maint_notifications import MaintNotificationsConfig

    return {"maint_notifications_config": MaintNotificationsConfig(enabled=False)}


async def get_connection(
    pool: ConnectionPool, on_connect: Callable[[Any], None] | None = None, node: Node | None = None
) -> Any:
    """Take a ready connection from the pool. The caller returns it with `pool.release`. `on_connect` is called if it is new.

    This avoids `get_connection`, which needs a command name before redis-py 5.3 and warns about one afterwards, and which
    reuses a connection that was cancelled during login. It raises `CommandRejected` or the library's errors.
    `node` replaces the pool's host and port.
    """
    connection = pool.get_available_connection()  # type: ignore[no-untyped-call]
    if on_connect is not None:
        connection.register_connect_callback(on_connect)
    try:
        if node is not None and node != (connection.host, connection.port):
            await connection.disconnect(nowait=True)
            connection.host, connection.port = node
        await connect_with_lookup(lambda: pool.ensure_connection(connection))
        # Version 8 takes the end of a closed connection for a maintenance notification.
        if hasattr(connection, "can_read") and await connection.can_read():
            await connection.disconnect(nowait=True)
            await connect_with_lookup(connection.connect)
    except BaseException as error:
        await connection.disconnect(nowait=True)
        await pool.release(connection)
        if isinstance(error, exceptions.RedisError) and (code := _redis_error_code(error)):
            raise CommandRejected(code, str(error)) from error
        raise
    return connection


async def detect_holdfast_version(url: str) -> str | None:
    """Return the version of the Holdfast node at a Redis URL, or None for a real Redis. Raise `ConnectionError` if unreachable."""
    pool = create_pool(url)
    try:
        connection = await get_connection(pool)
        await connection.send_command("INFO", "server")
        found = re.search(
            r"^holdfast_version:(\S+)", await connection.read_response(), re.MULTILINE
        )
    except (CommandRejected, exceptions.RedisError, OSError) as error:
        raise ConnectionError(str(error)) from error
    finally:
        await pool.disconnect()
    return found[1] if found else None


async def read_eviction_policy(connection: Any) -> dict[str, str]:
    """Return the server's `policy`, or why it is `unseen`. No script asks, because those of Redis Cloud may not call INFO."""
    await connection.send_command("INFO", "memory")
    try:
        found = re.search(
            r"^maxmemory_policy:(\S+)", await connection.read_response(), re.MULTILINE
        )
    except exceptions.ResponseError as error:
        known = classify_script_error(error)
        if isinstance(known, CommandRejected) and known.code not in ("NOPERM", "unknown command"):
            raise  # a passing state, such as BUSY
        return {"unseen": str(error).partition(", with args")[0]}
    return {"policy": found[1]} if found else {"unseen": "INFO has no field maxmemory_policy"}


def pack_script_call(encoder: Any, sha: str, arguments: tuple[object, ...]) -> bytes:
    """Encode an EVALSHA with strings and integers for `send_packed_command`, with far fewer calls than redis-py makes."""
    encoding, errors = encoder.encoding, encoder.encoding_errors
    parts = [
        f"${len(text if text.isascii() else text.encode(encoding, errors))}\r\n{text}\r\n"
        for text in map(str, arguments)
    ]
    head = f"*{4 + len(parts)}\r\n$7\r\nEVALSHA\r\n$40\r\n{sha}\r\n{_PACKED_KEYS}"
    return (head + "".join(parts)).encode(encoding, errors)


def unreachable_error(shown: str, error: Exception) -> NotSent:
    """Build the `NotSent` error for a failed connection. A rejected certificate or another protocol makes the error permanent."""
    causes: list[BaseException] = [error]
    while (cause := causes[-1].__cause__ or causes[-1].__context__) is not None:
        causes.append(cause)
    if isinstance(error, exceptions.InvalidResponse):
        return NotSent(f"{shown} is not a Redis; check the port ({error})", is_lasting=True)
    is_lasting = any(isinstance(each, ssl.SSLCertVerificationError) for each in causes)
    return NotSent(f"{shown} cannot be reached: {error}", is_lasting=is_lasting)


def classify_script_error(error: Exception) -> CommandRejected | None:
    """Return a definite rejection for a script's error, or None if the script may already have written."""
    if "user_script" in str(error) or "script:" in str(error):
        return None
    code = _redis_error_code(error)
    return None if code is None else CommandRejected(code, str(error))


def parse_first_write_error(message: str) -> CommandRejected:
    """Parse the error of a script's first write, which guarantees that the script had no effect."""
    found = _CODE.search(message)
    if _PERMISSION_ERROR.search(message):
        return CommandRejected("NOPERM", message.strip())
    if found is None:
        return CommandRejected(
            "unknown command" if "Unknown" in message else "ERR", message.strip()
        )
    # Drop the line number prefix.
    return CommandRejected(found[1], message[found.start() :].strip())


def _redis_error_code(error: Exception) -> str | None:
    for kind in type(error).__mro__:
        if kind in _CODES_BY_TYPE:
            return _CODES_BY_TYPE[kind]
    found = _CODE.match(str(error))
    return None if found is None else found[1]
