"""The records of keys that were taken through the Redis port, and the mapping of Redis databases to lock keys.

A Redis key is an exclusive lock in `State.occupants`, like a hold. It has its own deadline and no session, so that a million of
them fit into memory and none counts against the limits of other clients.

While databases are separate, the name `k` in database 2 is the key `redis-db/2/k`; database 0 has no prefix.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Final

from holdfast import wire
from holdfast.table.entities import Hold, RedisKey
from holdfast.table.formats.levels import LARGE_REDIS_VALUES_LEVEL
from holdfast.table.operations import DEFAULT_TERMS

SESSION_PREFIX: Final = wire.REDIS_SESSION_PREFIX
"""The prefix of the session ids that represented Redis keys below format level 6, and that views show for them."""

BASE64_PREFIX: Final = "base64:"
"""The prefix that marks a value as base64-encoded where it is shown as text."""

DATABASE_PREFIX: Final = "redis-db/"

LATCH_PREFIX: Final = "redisson_unlock_latch:"
"""The start of the key in which Redisson records an unlock, so that a resent one is not counted twice."""

BUCKETS: Final = 4_096
"""The number of hash buckets, which SCAN uses as its cursor. Snapshots depend on it."""

VALUE_BYTES_MAX: Final = 256 * 1024
"""The maximum size of a value. Idempotency libraries store a handler's result, after the handler has had its effect."""

SMALL_VALUE_BYTES_MAX: Final = 4_096
"""The maximum size of a value below `LARGE_REDIS_VALUES_LEVEL`."""

TTL_MS_MAX: Final = 2**50
"""The longest TTL (35,000 years), which keeps deadlines exact in JSON."""

SCRIPT_BYTES_MAX: Final = 16 * 1024
"""The maximum size of a script, which compiles in about a millisecond."""

SCRIPTS_MAX: Final = 1_024
"""The number of loaded scripts kept. The oldest is dropped, since a refusal could keep a client from releasing its lock."""

_DATABASE_KEY: Final = re.compile(rf"{DATABASE_PREFIX}[1-9][0-9]*/")
_CONTROL_CHARACTERS: Final = re.compile("[\x00-\x1f\x7f-\x9f]")


class RedisKeyspace:
    """The replicated state of the Redis port: its keys, loaded scripts and database mode.

    Attributes:
        buckets: The keys by hash bucket. No bucket is empty.
        count: The number of keys.
        size: The bytes of all names and values.
        prefixed: The number of keys with a database prefix.
        scripts: The source of each loaded script by SHA-1, oldest first.
        script_flushes: The number of SCRIPT FLUSH commands, by which nodes know when to empty their own caches.
        epoch: The number of switches between shared and separate databases. It is odd while they are separate.
        switch_token: The last token issued before the latest switch.
    """

    def __init__(self) -> None:
        self.buckets: dict[int, dict[str, RedisKey]] = {}
        self.count = self.size = self.prefixed = 0
        self.scripts: dict[str, bytes] = {}
        self.script_flushes = 0
        self.epoch = 0
        self.switch_token = 0

    def __iter__(self) -> Iterator[RedisKey]:
        for number in sorted(self.buckets):
            yield from self.buckets[number].values()

    @property
    def has_separate_databases(self) -> bool:
        """Whether each database number has its own keys."""
        return self.epoch % 2 == 1

    def add(self, record: RedisKey) -> None:
        """Index and count a key."""
        name = record.key.encode()
        self.buckets.setdefault(zlib.crc32(name) % BUCKETS, {})[record.key] = record
        self.count += 1
        self.size += len(name) + len(record.value)
        if record.key.startswith(DATABASE_PREFIX):
            self.prefixed += has_database_prefix(record.key)

    def remove(self, record: RedisKey) -> None:
        """Remove a key from the index and the counts."""
        name = record.key.encode()
        number = zlib.crc32(name) % BUCKETS
        bucket = self.buckets[number]
        del bucket[record.key]
        if not bucket:
            del self.buckets[number]
        self.count -= 1
        self.size -= len(name) + len(record.value)
        if record.key.startswith(DATABASE_PREFIX):
            self.prefixed -= has_database_prefix(record.key)


def get_value_bytes_max(level: int) -> int:
    """Return the maximum size in bytes of a Redis value at log format level `level`."""
    return VALUE_BYTES_MAX if level >= LARGE_REDIS_VALUES_LEVEL else SMALL_VALUE_BYTES_MAX


def is_unlock_latch(key: str) -> bool:
    """Return whether `key` is a marker that the Redisson client library writes when it releases a lock."""
    return strip_database_prefix(key).startswith(LATCH_PREFIX)


def has_database_prefix(key: str) -> bool:
    """Return whether a key has the form that is reserved for Redis databases other than 0."""
    return key.startswith(DATABASE_PREFIX) and _DATABASE_KEY.match(key) is not None


def add_database_prefix(database: int, name: str) -> str:
    """Return the key of a name in a separate Redis database."""
    return f"{DATABASE_PREFIX}{database}/{name}" if database else name


def strip_database_prefix(key: str) -> str:
    """Return the name under which Redis clients know a key."""
    return key.split("/", 2)[2] if has_database_prefix(key) else key


share_text: Final[Callable[[str], str]] = lru_cache(maxsize=1_024)(str)
"""Return an equal string that recent callers share, so that a million keys of one owner store its name once."""

share_number: Final[Callable[[int], int]] = lru_cache(maxsize=1_024)(int)
"""Return an equal integer that recent callers share, so that a million keys with one TTL store that number once."""


@lru_cache(maxsize=1_024)  # a lock's value is formatted when it begins, and soon again when it ends
def encode_value_as_text(value: bytes) -> str:
    """Return a Redis value as text: unchanged if it is plain text, and otherwise in base64 after `BASE64_PREFIX`."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = BASE64_PREFIX
    if text.startswith(BASE64_PREFIX) or (
        not text.isprintable() and _CONTROL_CHARACTERS.search(text)
    ):
        return BASE64_PREFIX + base64.b64encode(value).decode()
    return text


def format_value(value: bytes) -> str:
    """Return a Redis value as text for listings and the history, truncated to the size of a hold's context."""
    if len(value) > SMALL_VALUE_BYTES_MAX:  # the cache must not keep large values alive
        end = SMALL_VALUE_BYTES_MAX
        while value[end] & 0xC0 == 0x80 and end > SMALL_VALUE_BYTES_MAX - 3:
            end -= 1  # a cut inside a character would make text look binary
        value = value[:end]
    return encode_value_as_text(value).encode()[: wire.CONTEXT_BYTES_MAX].decode(errors="ignore")


def describe_as_hold(record: RedisKey) -> Hold:
    """Return a Redis key in the form of a hold, for views. Its session does not exist."""
    session, context = f"{SESSION_PREFIX}{record.token}", format_value(record.value)
    return Hold(
        record.token,
        session,
        (record.key,),
        record.owner,
        DEFAULT_TERMS,
        context,
        record.granted_ms,
    )
