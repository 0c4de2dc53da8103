"""The bodies that callers send, as types, and their decoders.

Rule: strict. A number in a string, a float for an integer and an unknown field end as a 400 that names the field. An optional
field that is null counts as absent. Only types are checked here; `operations.py` checks the values.
"""

from __future__ import annotations

import re
from typing import Final, Generic, Literal, NoReturn, TypeVar

import msgspec

from holdfast.protocol.problems import bad_request
from holdfast.reading.text_encoding import looks_like_utf16, marked_encoding
from holdfast.table.operations import ReleaseOutcome

# msgspec's messages are its own; `tests/http` fails if one of these three shapes changes.
_PATH = re.compile(r"^(?P<what>.*?)(?: - at `\$\.?(?P<path>.*)`)?$", re.DOTALL)
_UNKNOWN = re.compile(r"^Object contains unknown field `(?P<name>.*)`$", re.DOTALL)
_MISSING = re.compile(r"^Object missing required field `(?P<name>.*)`$", re.DOTALL)

BODY: Final = "body"
"""The `field` of a problem with the body as a whole."""


class OpenBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    ttl_ms: int
    session: str | None = None
    owner: str | None = None


class SessionBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Renew and close."""

    session: str


class AttemptBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    digest: str
    recover: bool | None = None


class AcquireBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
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
    attempt: AttemptBody | None = None


class ReleaseBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    token: int
    session: str
    outcome: ReleaseOutcome | None = None


class CompleteBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    session: str
    token: int
    result: str
    retain_ms: int
    keys: list[str] | None = None


class CheckpointBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    session: str
    token: int
    value: str
    number: int | None = None


class ForceReleaseBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    key: str
    reason: str
    operator: str
    token: int | None = None


class ResolveBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    key: str
    token: int
    reason: str
    operator: str
    result: str | None = None
    retain_ms: int | None = None


class CancelBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    session: str
    request_id: int | str


class ReplaceBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Name of the node whose data directory is another one from now on."""

    node: str


class AddMemberBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A node that is to join: its name, `host:port` for the other nodes, and a URL for callers."""

    node: str
    raft: str
    http: str


class RemoveMemberBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    node: str


class ReadBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    key: str | None = None
    prefix: str | None = None
    limit: int | None = None
    after: str | None = None


class TopBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    prefix: str | None = None
    by: Literal["waiters", "held"] = "waiters"
    limit: int | None = None


class SessionsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`owner`: how it begins. `session_ref`, `token`: one session, by what others may know of it."""

    owner: str | None = None
    session_ref: str | None = None
    token: int | None = None
    limit: int | None = None


class StepDownBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    reason: str | None = None
    operator: str | None = None


class ExplainBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    key: str


class LateWriteBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A resource has refused a write with `fence`, since it had seen `highest`."""

    key: str
    fence: int
    highest: int


class ClosedReadBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    prefix: str | None = None
    by: Literal["delay", "in_doubt", "done"] | None = None
    limit: int | None = None
    after: str | None = None


class HistoryBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    key: str
    from_ms: int | None = None
    to_ms: int | None = None
    after: int | None = None
    limit: int | None = None


T = TypeVar("T", bound=msgspec.Struct)


class Decoder(Generic[T]):
    """One body type, from JSON and from msgpack, strictly: no number in a string, no float for an integer."""

    __slots__ = ("_json", "_msgpack", "_optional")

    def __init__(self, body: type[T]) -> None:
        fields = msgspec.structs.fields(body)
        self._optional = frozenset(each.encode_name for each in fields if not each.required)
        self._json = msgspec.json.Decoder(body).decode
        self._msgpack = msgspec.msgpack.Decoder(body).decode

    def decode(self, data: bytes, *, msgpack: bool) -> T:
        """Raises `Problem` (400) that names the field."""
        decode = self._msgpack if msgpack else self._json
        try:
            try:
                return decode(data)
            except msgspec.ValidationError:
                # An optional field that is null is as if absent, also where its default is another value. Few send one.
                without = self._without_nulls(data, msgpack=msgpack)
                if without is None:
                    raise
                return decode(without)
        except msgspec.ValidationError as error:
            refuse_invalid(str(error))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            kind = "msgpack" if msgpack else "JSON"
            raise bad_request(BODY, f"not valid {kind}: {_why(data, error)}") from None

    def _without_nulls(self, data: bytes, *, msgpack: bool) -> bytes | None:
        """The body without the optional fields that are null. None: there is none."""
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


def _why(data: bytes, error: Exception) -> str:
    if not data:
        return "it is empty"
    if marked_encoding(data) is not None:
        return "it begins with a byte-order mark; send UTF-8 without one"
    if looks_like_utf16(data):
        return "it is UTF-16; send UTF-8"
    return str(error)


def refuse_invalid(message: str) -> NoReturn:
    """msgspec's message, turned into a problem that names the field."""
    match = _PATH.match(message)
    what, path = (match["what"], match["path"] or "") if match else (message, "")
    for pattern, detail in ((_UNKNOWN, "there is no such field"), (_MISSING, "is required")):
        named = pattern.match(what)
        if named is not None:
            name = named["name"]
            raise bad_request(f"{path}.{name}" if path else name, detail)
    raise bad_request(path or BODY, what)


decode_acquire: Final = Decoder(AcquireBody).decode
decode_force_release: Final = Decoder(ForceReleaseBody).decode
decode_resolve: Final = Decoder(ResolveBody).decode
decode_replace: Final = Decoder(ReplaceBody).decode
decode_add_member: Final = Decoder(AddMemberBody).decode
decode_remove_member: Final = Decoder(RemoveMemberBody).decode
decode_read: Final = Decoder(ReadBody).decode
decode_explain: Final = Decoder(ExplainBody).decode
decode_late_write: Final = Decoder(LateWriteBody).decode
decode_top: Final = Decoder(TopBody).decode
decode_sessions: Final = Decoder(SessionsBody).decode
decode_step_down: Final = Decoder(StepDownBody).decode
decode_closed: Final = Decoder(ClosedReadBody).decode
decode_history: Final = Decoder(HistoryBody).decode
