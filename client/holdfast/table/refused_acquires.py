"""The memory of refused acquires that have no session in which to store their outcome.

An acquire with `ttl_ms` creates its session only if it is granted or queued. Without this memory, its refusal would not be final:

    time 0   a worker sends the acquire to n1, which is paused
    time 1   it repeats the acquire at n2, is refused with `held`, and gives up
    time 2   the holder releases the key
    time 3   n1 wakes up and forwards the first copy, which is granted to nobody for the whole TTL

Invariant: the memory is bounded in count and in bytes. When it is full it forgets the oldest refusal, and refuses nobody.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import astuple, replace

from holdfast.table.containers.chained_dict import ChainedDict
from holdfast.table.entities import Fingerprint, RequestId
from holdfast.table.formats.codec import encode_lock_options
from holdfast.table.formats.packing import pack, unpack
from holdfast.table.outcomes import ClosedView, DeadlockEdge, Holder, Refused

REFUSALS_MAX: Final = 100_000
"""The number of refusals that are remembered. A typical one needs about 350 bytes of memory."""

REFUSAL_BYTES_MAX: Final = 32 * 1024 * 1024
"""The total size of the remembered refusals, one of which can list a hundred holders."""

_CLOSED_VIEW_FIELDS: Final = 6


class RefusedAcquires:
    """Encoded refusals by session and request id, oldest first. `size` is their total length."""

    __slots__ = ("by_name", "size")

    def __init__(self) -> None:
        self.by_name: ChainedDict[str, bytes] = ChainedDict()
        self.size = 0

    def remember(
        self, session: str, request_id: RequestId, fingerprint: Fingerprint | None, refusal: Refused
    ) -> None:
        """Remember the refusal of a request, unless it has one. Without a `fingerprint`, it answers any request with that id."""
        if (name := _name_request(session, request_id)) in self.by_name:
            return
        self.add(name, pack([fingerprint and _hash(fingerprint), encode_refusal(refusal)]))
        while len(self.by_name) > REFUSALS_MAX or self.size > REFUSAL_BYTES_MAX:
            self.size -= len(self.by_name.pop_oldest()[1])

    def add(self, name: str, data: bytes) -> None:
        """Add an encoded refusal as the newest one."""
        self.by_name.put(name, data)
        self.size += len(data)

    def remove_results(self) -> Iterator[None]:
        """Remove the results from the refusals, in one step for each. The refusals keep their order."""
        for name, data in self.by_name.iterate_items():
            if b"already_done" in data or b"declined" in data:  # the others need no decoding
                digest, fields = unpack(data)
                changed = pack([digest, encode_refusal(without_result(decode_refusal(*fields)))])
                self.by_name.put(name, changed)
                self.size += len(changed) - len(data)
            yield

    def find(
        self, session: str, request_id: RequestId, fingerprint: Fingerprint
    ) -> tuple[Refused, bool] | None:
        """Return the remembered refusal of a request id and whether it was for the same request, or None."""
        if (data := self.by_name.get(_name_request(session, request_id))) is None:
            return None
        digest, fields = unpack(data)
        return decode_refusal(*fields), digest in (None, _hash(fingerprint))


def _name_request(session: str, request_id: RequestId) -> str:
    """Return one text for both ids, which contain no control characters. The request ids 1 and "1" differ."""
    return f"{session}\0{request_id}" if isinstance(request_id, int) else f"{session}\1{request_id}"


def _hash(fingerprint: Fingerprint) -> bytes:
    fields = pack([*fingerprint[:-1], encode_lock_options(fingerprint[-1])])
    return hashlib.blake2b(fields, digest_size=8).digest()


def without_result(refusal: Refused) -> Refused:
    """Return a refusal without the result of the done key that it describes, if any."""
    if refusal.closed is None or refusal.closed.result is None:
        return refusal
    return replace(refusal, closed=replace(refusal.closed, result=None))


def encode_refusal(refused: Refused) -> list[Any]:
    """Return the stored form of the refusal of an acquire."""
    return [
        str(refused.code),
        refused.detail,
        refused.field,
        refused.limit,
        refused.ended,
        [astuple(holder) for holder in refused.holders],
        refused.queue_length,
        None if refused.closed is None else astuple(refused.closed)[:_CLOSED_VIEW_FIELDS],
        [astuple(step) for step in refused.cycle],
        *((refused.more_holders,) if refused.more_holders else ()),
    ]


def decode_refusal(*fields: Any) -> Refused:
    """Build a refusal from the fields of `encode_refusal`."""
    code, detail, field, limit, ended, holders, queue_length, closed, cycle, *more = fields
    return Refused(
        code,
        detail,
        field,
        limit,
        ended,
        tuple(Holder(*holder) for holder in holders),
        queue_length,
        None if closed is None else ClosedView(*closed),
        tuple(DeadlockEdge(*step) for step in cycle),
        *more,
    )
