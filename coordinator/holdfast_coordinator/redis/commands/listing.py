"""KEYS and SCAN over the keys that were taken through the Redis port, within the caller's rights.

A SCAN cursor is the number of a hash bucket. A key never changes its bucket, so a cursor is valid on every node, and a full
iteration returns each key that existed throughout.

KEYS examines about 100,000 keys, or 10,000 with the pattern's prefix. The first limit counts expired keys that are not yet removed.
While there are any, a script or transaction that lists keys and writes gets `TRYAGAIN`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast.table.redis import redis_keys
from holdfast_coordinator.redis.commands.arguments import parse_integer, syntax_error
from holdfast_coordinator.redis.commands.values import type_of_key
from holdfast_coordinator.redis.errors import CommandError, RequestRefused

if TYPE_CHECKING:
    from collections.abc import Collection

    from holdfast_coordinator.redis.protocol import Reply
    from holdfast_coordinator.redis.view import KeyspaceView

PATTERN_BYTES_MAX: Final = 1_024

SCAN_COUNT_DEFAULT: Final = 10

SCAN_WORK_MAX: Final = 15_000
"""The work (see `view.WORK_MAX`) after which SCAN returns what it has: a few milliseconds."""

WORK_PER_CANDIDATE: Final = 8
"""The work of checking the database, the rights and the pattern of a key that has the pattern's prefix."""

COMPARISONS_PER_WORK: Final = 128

_GLOB_ITEM: Final = re.compile(rb"\\.|\[\^?(?:\\.|[^\]]-.|[^\]])*+\]?|.", re.DOTALL)
_CLASS_MEMBER: Final = re.compile(rb"\\(.)|([^\]])-(.)|([^\]])", re.DOTALL)


class GlobPattern:
    """A compiled Redis glob pattern. `prefix` is the literal text with which every match starts."""

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > PATTERN_BYTES_MAX:
            raise RequestRefused(f"REFUSED a pattern is limited to {PATTERN_BYTES_MAX} bytes")
        self.prefix: Final = re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]
        segments: list[list[bytes]] = [[]]
        for item in _GLOB_ITEM.findall(pattern):
            if item == b"*":
                segments.append([])
            else:
                segments[-1].append(_translate_glob_item(item))
        first, *others = map(b"".join, segments)
        # Taking the first occurrence of each inner segment, without backtracking, keeps matching polynomial.
        inner = b"".join(b"(?>.*?%b)" % segment for segment in others[:-1])
        last = b".*" + others[-1] if others else b""
        self.matches: Final = re.compile(first + inner + last, re.DOTALL).fullmatch
        self.comparisons_per_byte: Final = max(map(len, segments[1:]), default=0)


def _translate_glob_item(item: bytes) -> bytes:
    """Return the regular expression for a part of a glob pattern that matches one byte."""
    if item == b"?":
        return b"."
    if not item.startswith(b"["):
        return re.escape(item[-1:])
    is_negated = item.startswith(b"[^")
    members: set[int] = set()
    for escaped, low, high, plain in _CLASS_MEMBER.findall(item, 1 + is_negated):
        ends = sorted(int.from_bytes(end, signed=True) for end in (low, high))  # as C's `char`
        members.update(escaped + plain or (byte % 256 for byte in range(ends[0], ends[1] + 1)))
    if not members:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" * is_negated, re.escape(bytes(sorted(members))))


class _Listing:
    """The names that one KEYS or SCAN has found, and the work that it has done."""

    def __init__(self, view: KeyspaceView, pattern: bytes) -> None:
        view.charge(WORK_PER_CANDIDATE * len(pattern) + 1_000 * pattern.count(b"["))
        self._view, self._glob = view, GlobPattern(pattern)
        view.record_listing(self._glob.prefix)
        # A prefix may end inside a character, or not be text at all.
        prefix = self._glob.prefix.decode(errors="replace").partition("\ufffd")[0]
        self._prefixes = (prefix, redis_keys.add_database_prefix(view.database, prefix))
        self.names: list[bytes] = []
        self.work = 0

    def examine(self, keys: Collection[str]) -> None:
        """Add the names of the matching keys."""
        glob, prefixes = self._glob, self._prefixes
        candidates = self._view.omit_expired([key for key in keys if key.startswith(prefixes)])
        comparisons = glob.comparisons_per_byte * sum(map(len, candidates))
        work = (
            len(keys) + WORK_PER_CANDIDATE * len(candidates) + comparisons // COMPARISONS_PER_WORK
        )
        self._view.charge(work + 1)
        self.work += work
        if candidates:
            self.names += filter(glob.matches, self._view.list_names(candidates))


def list_keys(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `KEYS pattern`, which is refused if the keyspace is too large to examine at once."""
    listing = _Listing(view, arguments[0])
    for bucket in (view.created_keys(), *view.state.redis.buckets.values()):
        listing.examine(bucket)
    return [*listing.names]


def scan_keys(view: KeyspaceView, arguments: list[bytes]) -> Reply:
    """Handle `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`."""
    text, *options = arguments
    if not text.isdigit() or len(text) > 20:
        raise CommandError("ERR invalid cursor")
    pattern, count, kind = b"*", SCAN_COUNT_DEFAULT, None
    while options:
        match options[0].upper(), options[1:2]:
            case b"MATCH", [value]:
                pattern = value
            case b"COUNT", [value] if parse_integer(value) > 0:
                count = int(value)
            case b"TYPE", [value]:
                kind = value.lower()
            case _:
                raise syntax_error()
        del options[:2]
    listing, buckets, cursor = _Listing(view, pattern), view.state.redis.buckets, int(text)
    view.charge(redis_keys.BUCKETS // 4)
    if cursor == 0:
        listing.examine(view.created_keys())
    while cursor < redis_keys.BUCKETS:
        cursor += 1
        if bucket := buckets.get(cursor - 1):
            listing.examine(bucket)
            if len(listing.names) >= count or listing.work >= SCAN_WORK_MAX:
                break
    names = [name for name in listing.names if kind is None or type_of_key(view, name) == kind]
    return [b"%d" % (cursor if cursor < redis_keys.BUCKETS else 0), [*names]]
