"""Request body types and their decoders.

Decoding is strict: a numeric string, a float for an integer or an unknown field gives a 400 that names the field. A null
optional field counts as absent. Only types are checked here; `operations.py` checks values.

Every client imports this module, so it imports `problems` (which loads the lock table) only on an error.
"""

from __future__ import annotations

import re
from typing import Final, Generic, Literal, NoReturn, TypeVar

import msgspec

from holdfast.portable import PortableRecord
from holdfast.reading.text_encoding import encoding_from_bom, looks_like_utf16
from holdfast.wire import AttemptMark, ReleaseOutcome

# These patterns parse msgspec's error messages; `tests/coordinator/http` fails if their wording changes.
_PATH = re.compile(r"^(?P<what>.*?)(?: - at `\$\.?(?P<path>.*)`)?$", re.DOTALL)
_UNKNOWN = re.compile(r"^Object contains unknown field `(?P<name>.*)`$", re.DOTALL)
_MISSING = re.compile(r"^Object missing required field `(?P<name>.*)`$", re.DOTALL)

BODY: Final = "body"
"""The `field` value of an error that concerns the whole request body."""


class OpenSessionBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for opening a session."""

    ttl_ms: int
    session: str | None = None
    owner: str | None = None
    cluster_id: str | None = None


class SessionBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for renewing or closing a session."""

    session: str


class OnceAttemptBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """The part of an acquire request that makes it a `once` attempt. Defaults are omitted, because older nodes reject them."""

    digest: str
    recover: bool | None = None
    arguments: str | None = None
    lookup: bool | None = None
    any_digest: bool | None = None
    verify: bool | None = None
    payment: bool | None = None
    reopen: bool | None = None


class AcquireBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for acquiring a lock."""

    key: str | None = None
    keys: list[str] | None = None
    session: str | None = None
    ttl_ms: int | None = None
    wait_ms: int = 0
    mode: Literal["exclusive", "shared"] = "exclusive"
    limit: int | None = None
    on_unclean: Literal["grant", "delay", "refuse"] = "grant"
    delay_ms: int | None = None
    require_clean: bool = False
    request_id: int | str | None = None
    settled: int | None = None
    owner: str | None = None
    context: str | None = None
    attempt: OnceAttemptBody | None = None


class ReleaseBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for releasing a lock."""

    token: int
    session: str
    outcome: ReleaseOutcome | None = None
    error: str | None = None


class MarkBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reporting the progress of an attempt."""

    session: str
    token: int
    mark: AttemptMark
    check_after_ms: int | None = None
    note: str | None = None


class CompleteBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for ending a hold and storing the result of its work."""

    session: str
    token: int
    result: str
    retain_ms: int
    keys: list[str] | None = None


class CheckpointBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for storing a holder's progress."""

    session: str
    token: int
    value: str
    number: int | None = None


class ForceReleaseBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for an operator's force-release of a lock."""

    key: str
    reason: str
    operator: str
    token: int | None = None


class ResolveClosedKeyBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reopening a closed key or marking it as done."""

    key: str
    token: int
    reason: str
    operator: str
    result: str | None = None
    retain_ms: int | None = None
    new_idempotency_key: bool = False


class SetVerificationBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for starting a verification period, or for ending one now or after `duration_ms`."""

    action: Literal["start", "end"]
    reason: str
    operator: str
    prefix: str | None = None
    duration_ms: int | None = None


class ImportRecordsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for importing records of another store."""

    records: list[PortableRecord]
    floor: int
    operator: str
    prefix: str | None = None


class ReadRecordsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reading one page of an export."""

    prefix: str | None = None
    limit: int | None = None
    after: str | None = None


class CancelBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for cancelling an acquire."""

    session: str
    request_id: int | str


class ReplaceDataDirectoryBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for declaring that a node's data directory has been replaced."""

    node: str


class AddMemberBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for adding a node: its name, Raft `host:port` and client URL."""

    node: str
    raft: str
    http: str


class RemoveMemberBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for removing a node from the cluster."""

    node: str


class ReadLocksBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reading one lock or a page of locks."""

    key: str | None = None
    prefix: str | None = None
    limit: int | None = None
    after: str | None = None


class TopLocksBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for listing the most contended or longest-held locks."""

    prefix: str | None = None
    by: Literal["waiters", "held"] = "waiters"
    limit: int | None = None


class ListSessionsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for listing sessions by owner prefix, or finding one by `session_ref` or `token`."""

    owner: str | None = None
    session_ref: str | None = None
    token: int | None = None
    limit: int | None = None


class StepDownBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for making the leader step down."""

    reason: str | None = None
    operator: str | None = None


class ExplainBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for explaining why requests wait for a key."""

    key: str


class StaleWriteReportBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reporting that a resource rejected the stale token `fence`, having seen `highest`."""

    key: str
    fence: int
    highest: int


class ListClosedKeysBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for listing keys that are delayed, in doubt, pending or done."""

    prefix: str | None = None
    by: Literal["delay", "in_doubt", "pending", "done"] | None = None
    limit: int | None = None
    after: str | None = None


class HistoryBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The request body for reading the event history of a key."""

    key: str
    from_ms: int | None = None
    to_ms: int | None = None
    after: int | None = None
    limit: int | None = None
    before: int | None = None


T = TypeVar("T", bound=msgspec.Struct)


class Decoder(Generic[T]):
    """A strict JSON and msgpack decoder for one request body type, without type coercion."""

    __slots__ = ("_json", "_msgpack", "_optional")

    def __init__(self, body: type[T]) -> None:
        fields = msgspec.structs.fields(body)
        self._optional = frozenset(each.encode_name for each in fields if not each.required)
        self._json = msgspec.json.Decoder(body).decode
        self._msgpack = msgspec.msgpack.Decoder(body).decode

    def decode(self, data: bytes, *, msgpack: bool) -> T:
        """Decode a request body, or raise a 400 `Problem` that names the invalid field."""
        decode = self._msgpack if msgpack else self._json
        try:
            try:
                return decode(data)
            except msgspec.ValidationError:
                # Treat a null optional field as absent, whatever its default. This is rare, so it is tried second.
                without = self._without_nulls(data, msgpack=msgpack)
                if without is None:
                    raise
                return decode(without)
        except msgspec.ValidationError as error:
            raise_validation_problem(str(error))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            kind = "msgpack" if msgpack else "JSON"
            raise _bad_request(BODY, f"not valid {kind}: {_describe_error(data, error)}") from None

    def _without_nulls(self, data: bytes, *, msgpack: bool) -> bytes | None:
        """Re-encode a body without its null optional fields, or return None if it has none."""
        coder = msgspec.msgpack if msgpack else msgspec.json
        try:
            raw = coder.decode(data)
        except msgspec.ValidationError:  # a number that is too long for any type
            return None
        if not isinstance(raw, dict):
            return None
        kept = {
            name: each
            for name, each in raw.items()
            if each is not None or name not in self._optional
        }
        return coder.encode(kept) if len(kept) < len(raw) else None


def _bad_request(field: str, detail: str) -> Exception:
    from holdfast.protocol.problems import bad_request

    return bad_request(field, detail)


def _describe_error(data: bytes, error: Exception) -> str:
    if not data:
        return "the body is empty"
    if encoding_from_bom(data) is not None:
        return "the body begins with a byte-order mark; send UTF-8 without one"
    if looks_like_utf16(data):
        return "the body is UTF-16; send UTF-8"
    return str(error)


def raise_validation_problem(message: str) -> NoReturn:
    """Raise a 400 `Problem` for the field named in a msgspec validation message."""
    match = _PATH.match(message)
    what, path = (match["what"], match["path"] or "") if match else (message, "")
    for pattern, detail in ((_UNKNOWN, "there is no such field"), (_MISSING, "is required")):
        named = pattern.match(what)
        if named is not None:
            name = named["name"]
            raise _bad_request(f"{path}.{name}" if path else name, detail)
    raise _bad_request(path or BODY, what)


decode_acquire: Final = Decoder(AcquireBody).decode
decode_force_release: Final = Decoder(ForceReleaseBody).decode
decode_resolve: Final = Decoder(ResolveClosedKeyBody).decode
decode_replace: Final = Decoder(ReplaceDataDirectoryBody).decode
decode_add_member: Final = Decoder(AddMemberBody).decode
decode_remove_member: Final = Decoder(RemoveMemberBody).decode
decode_read: Final = Decoder(ReadLocksBody).decode
decode_explain: Final = Decoder(ExplainBody).decode
decode_late_write: Final = Decoder(StaleWriteReportBody).decode
decode_top: Final = Decoder(TopLocksBody).decode
decode_sessions: Final = Decoder(ListSessionsBody).decode
decode_step_down: Final = Decoder(StepDownBody).decode
decode_closed: Final = Decoder(ListClosedKeysBody).decode
decode_history: Final = Decoder(HistoryBody).decode
