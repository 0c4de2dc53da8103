"""The table of the Redis commands that run on a `KeyspaceView`, in requests, transactions and scripts alike."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis import signals
from holdfast_coordinator.redis.commands import expiry, listing, redisson, values
from holdfast_coordinator.redis.commands.arguments import (
    parse_database,
    quote_argument,
    wrong_argument_count,
)
from holdfast_coordinator.redis.commands.command_names import REDIS_COMMANDS
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.protocol import OK, Reply, StatusReply

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView

Handler = Callable[["KeyspaceView", list[bytes]], Reply]


def execute_command(view: KeyspaceView, request: list[bytes]) -> Reply:
    """Run one Redis command against `view` and return its reply, or raise `CommandError` or `RequestRefused`."""
    return find_handler(request)(view, request[1:])


def find_handler(request: list[bytes]) -> Handler:
    """Return the handler of a command after checking its arity, or raise `CommandError` or `RequestRefused`."""
    name = request[0].upper()
    found = COMMANDS.get(name)
    if found is None:
        raise unknown_command_error(name)
    handler, arity = found
    if len(request) != arity and not 0 < -arity <= len(request):
        raise wrong_argument_count(name)
    return handler


def unknown_command_error(name: bytes) -> Exception:
    """Build the error for a command that the port does not serve: a refusal if Redis has it."""
    if name in (b"CLUSTER", b"SENTINEL"):
        # The rueidis client falls back to single-server mode if the reply contains the word `cluster`.
        return RequestRefused(  # a single Redis server answers ERR too
            "ERR this port acts as a single server: use one address, without Redis Cluster or Sentinel mode"
        )
    detail = (
        f"unknown command '{quote_argument(name)}': this port serves locks (SET NX PX, GET, PEXPIRE, DEL, scripts over "
        "them), not other data; docs/guide/redis-port.md lists the supported commands"
    )
    if name in REDIS_COMMANDS:
        return RequestRefused(f"REFUSED {detail}")
    return CommandError(f"ERR {detail}")


def answer_ping(arguments: list[bytes]) -> Reply:
    """Return the reply to PING."""
    if len(arguments) > 1:
        raise wrong_argument_count(b"ping")
    return arguments[0] if arguments else StatusReply("PONG")


def _select(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    view.database = parse_database(arguments[0])
    return OK


def _get_fence(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    if len(arguments) > 2:
        raise wrong_argument_count(b"fence")
    return values.get_fence(view, arguments)


COMMANDS: Final[dict[bytes, tuple[Handler, int]]] = {
    b"SET": (values.set_value, -3),
    b"SETNX": (values.set_if_free, 3),
    b"SETEX": (partial(values.set_with_ttl, option=b"EX"), 4),
    b"PSETEX": (partial(values.set_with_ttl, option=b"PX"), 4),
    b"MSET": (partial(values.set_many, only_if_free=False), -3),
    b"MSETNX": (partial(values.set_many, only_if_free=True), -3),
    b"INCR": (values.increment_counter, 2),
    b"INCRBY": (values.increment_counter, 3),
    b"GET": (values.get_value, 2),
    b"GETSET": (values.get_and_set, 3),
    b"GETDEL": (values.get_and_delete, 2),
    b"GETEX": (values.get_and_expire, -2),
    b"MGET": (values.get_many, -2),
    b"GETRANGE": (values.get_substring, 4),
    b"STRLEN": (values.get_length, 2),
    b"EXISTS": (values.count_existing_keys, -2),
    b"TYPE": (values.get_type, 2),
    b"DEL": (values.delete_keys, -2),
    b"UNLINK": (values.delete_keys, -2),
    b"DELEX": (values.delete_conditionally, -2),
    b"DELIFEQ": (values.delete_if_equal, 3),
    b"FENCE": (_get_fence, -2),
    b"TTL": (partial(expiry.get_ttl, unit_ms=1000), 2),
    b"PTTL": (partial(expiry.get_ttl, unit_ms=1), 2),
    b"EXPIRE": (partial(expiry.expire_key, option=b"EX"), -3),
    b"PEXPIRE": (partial(expiry.expire_key, option=b"PX"), -3),
    b"EXPIREAT": (partial(expiry.expire_key, option=b"EXAT"), -3),
    b"PEXPIREAT": (partial(expiry.expire_key, option=b"PXAT"), -3),
    b"PERSIST": (expiry.remove_ttl, 2),
    b"KEYS": (listing.list_keys, 2),
    b"SCAN": (listing.scan_keys, -2),
    b"HINCRBY": (redisson.increment_hold_count, 4),
    b"HGET": (redisson.get_hold_count, 3),
    b"HEXISTS": (redisson.check_lock_owner, 3),
    b"PUBLISH": (redisson.publish_release, 3),
    b"LPUSH": (signals.push_signal, -3),
    b"PING": (lambda _view, arguments: answer_ping(arguments), -1),
    b"ECHO": (lambda _view, arguments: arguments[0], 2),
    b"SELECT": (_select, 2),
}
"""The handler of each command, and its arity as Redis states it: the number of words, or minus their minimum."""
