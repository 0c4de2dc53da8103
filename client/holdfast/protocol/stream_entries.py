"""The layout of the messages ("entries") on the WebSocket stream. docs/reference/stream.md describes the protocol.

An entry is a msgpack array: its tag, and then its fields in order. A field may only be appended, and needs a default.

msgspec encodes all fields, but a peer of the previous release rejects or misreads an entry that is longer than it knows.
So appended fields belong in a subclass: a sender uses the shortest class that holds its values, and a receiver decodes the longest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

from msgspec import Struct, defstruct
from msgspec.structs import astuple, fields

from holdfast.protocol import bodies, requests, stream_wire
from holdfast.wire import (
    NO_ATTEMPT_DETAILS,
    UNSTATED_FORMAT_LEVEL,
    AttemptDetails,
    AttemptMark,
    ReleaseOutcome,
)


class Entry(Struct, array_like=True, gc=False):
    """One message in a WebSocket frame. A response repeats its request's `call` number. A node's notifications have `call` 0."""

    call: int


# Requests. Their fields have the names of the HTTP request bodies, so that both share one validator.


class RequestEntry(Entry, forbid_unknown_fields=True):
    """A stream message from a client to a node. Unknown fields are rejected in requests, although they are ignored in responses."""


class ShortOpenSessionEntry(RequestEntry, tag=stream_wire.OPEN):
    """A request to open a session."""

    session: str
    ttl_ms: int
    owner: str | None = None


class UntimedOpenSessionEntry(ShortOpenSessionEntry):
    """A request to open a session, with the id of the cluster that the client expects to reach."""

    cluster_id: str | None = None


class OpenSessionEntry(UntimedOpenSessionEntry):
    """A request to open a session, with the time since the client last heard from the cluster that it expects."""

    silence_ms: int | None = None


class RenewSessionEntry(RequestEntry, tag=stream_wire.RENEW):
    """A request to renew a session's lease."""

    session: str


class CloseSessionEntry(RequestEntry, tag=stream_wire.CLOSE):
    """A request to close a session and release its locks."""

    session: str


class ShortAcquireEntry(RequestEntry, tag=stream_wire.ACQUIRE):
    """A request for an exclusive lock on `names`, which is one key or a list of keys."""

    session: str
    request_id: int | str
    names: str | list[str]
    wait_ms: int = 0
    settled: int | None = None
    owner: str | None = None
    context: str | None = None

    ttl_ms: ClassVar[None] = None
    """Always None: the stream has no implicit sessions, because their acquires cannot be retried by request id."""

    @property
    def key(self) -> str | None:
        """The requested lock key, or None if the request has a list of keys."""
        return self.names if isinstance(self.names, str) else None

    @property
    def keys(self) -> list[str] | None:
        """The requested list of lock keys, or None if the request has a single key."""
        return None if isinstance(self.names, str) else self.names


class AcquireWithOptionsEntry(ShortAcquireEntry):
    """An acquire request with more options: shared mode, and what happens if a lock expires or is force-released."""

    mode: Literal["exclusive", "shared"] = "exclusive"
    limit: int | None = None
    on_unclean: Literal["grant", "delay", "refuse"] = "grant"
    delay_ms: int | None = None
    require_clean: bool = False


class AcquireWithAttemptEntry(AcquireWithOptionsEntry):
    """An acquire request with all fields of the HTTP body, including the optional `attempt` that `once` sends."""

    attempt: bodies.OnceAttemptBody | None = None


class AcquireEntry(AcquireWithAttemptEntry):
    """An acquire request with `first_try`, which nodes accept from format level 13 on.

    With that flag, the leader may answer `already_done` or `declined` without remembering it, so the answer covers no other try.
    Plain HTTP has no such flag, because a proxy may repeat a request without its client's knowledge.
    """

    first_try: bool = False


class ShortReleaseEntry(RequestEntry, tag=stream_wire.RELEASE):
    """A request to release a lock whose work is finished."""

    session: str
    token: int


class ReleaseWithOutcomeEntry(ShortReleaseEntry):
    """A release request with an optional `outcome`, which reports for example that the work under the lock failed."""

    outcome: ReleaseOutcome | None = None


class ReleaseEntry(ReleaseWithOutcomeEntry):
    """A release request with an optional `error`: the class name of the exception that ended the work."""

    error: str | None = None


class CancelEntry(RequestEntry, tag=stream_wire.CANCEL):
    """A request to cancel an earlier acquire, identified by its request id."""

    session: str
    request_id: int | str


class ShortCompleteEntry(RequestEntry, tag=stream_wire.COMPLETE):
    """A request to release a lock and store the result of the work done under it."""

    session: str
    token: int
    result: str
    retain_ms: int


class CompleteEntry(ShortCompleteEntry):
    """A request to release a lock and store a result. The optional `keys` selects which of the locked keys are marked as done."""

    keys: list[str] | None = None


class CheckpointEntry(RequestEntry, tag=stream_wire.CHECKPOINT):
    """A request to save the lock holder's progress for a later holder."""

    session: str
    token: int
    value: str
    number: int | None = None


class MarkEntry(RequestEntry, tag=stream_wire.MARK):
    """A request to record the progress of a `once` attempt, such as "pending"."""

    session: str
    token: int
    mark: AttemptMark
    check_after_ms: int | None = None
    note: str | None = None


class WatchControlEntry(RequestEntry):
    """The base class of requests that control the event watch numbered `call`."""


class WatchEntry(WatchControlEntry, tag=stream_wire.WATCH):
    """A request to watch lock events under a key prefix."""

    prefix: str = ""
    after: int | None = None
    window: int = stream_wire.EVENTS_WINDOW_MAX


class WatchCreditEntry(WatchControlEntry, tag=stream_wire.EVENTS):
    """A flow-control message that lets a watch send `count` more events."""

    count: int


class UnwatchEntry(WatchControlEntry, tag=stream_wire.UNWATCH):
    """A request to cancel a watch."""


ENTRY_TYPES: Final[dict[type[requests.Request], type[RequestEntry]]] = {
    bodies.OpenSessionBody: OpenSessionEntry,
    requests.RenewBody: RenewSessionEntry,
    requests.CloseSessionBody: CloseSessionEntry,
    bodies.AcquireBody: AcquireEntry,
    bodies.ReleaseBody: ReleaseEntry,
    bodies.CancelBody: CancelEntry,
    bodies.CompleteBody: CompleteEntry,
    bodies.CheckpointBody: CheckpointEntry,
    bodies.MarkBody: MarkEntry,
}
"""The longest entry of each request type that the stream carries."""

AnyOperationEntry = (
    OpenSessionEntry
    | RenewSessionEntry
    | CloseSessionEntry
    | AcquireEntry
    | ReleaseEntry
    | CancelEntry
    | CompleteEntry
    | CheckpointEntry
    | MarkEntry
)
AnyWatchEntry = WatchEntry | WatchCreditEntry | UnwatchEntry
AnyRequestEntry = AnyOperationEntry | AnyWatchEntry


# Responses. Their fields have the names of the lock table's outcomes.


class SessionOpenedEntry(Entry, tag=stream_wire.OPEN):
    """The response to opening a session."""

    ttl_ms: int
    remaining_ms: int
    cluster_id: str | None = None
    format_level: int = UNSTATED_FORMAT_LEVEL


class RenewedEntry(Entry, tag=stream_wire.RENEW):
    """The response to a renewal, with the tokens that an operator has force-released."""

    remaining_ms: int
    forced: tuple[int, ...]
    cluster_id: str | None = None
    format_level: int = UNSTATED_FORMAT_LEVEL


class SessionClosedEntry(Entry, tag=stream_wire.CLOSE):
    """The response to closing a session, with the tokens that were released."""

    released: tuple[int, ...]


class ShortPreviousItem(Struct, array_like=True, gc=False):
    """The part of an acquire response that gives the token of a key's previous holder, and how that holder's lock ended."""

    token: int
    ended: str


class ResolvablePreviousItem(ShortPreviousItem):
    """The details of a key's previous lock, plus the fields that an operator's force-release or `resolve` sets."""

    floor: int | None = None
    resolved: bool = False


class PreviousItem(ResolvablePreviousItem):
    """The details of a key's previous lock, plus `failed`: whether the holder released the lock with its work unfinished."""

    failed: bool = False


class CheckpointItem(Struct, array_like=True, gc=False):
    """The part of an acquire response that carries the progress value (checkpoint) saved by an earlier holder of a key."""

    token: int
    value: str


class ShortGrantEntry(Entry, tag=stream_wire.ACQUIRE):
    """The response to a successful acquire. It omits keys and mode; its arrays are parallel to the requested keys."""

    token: int
    remaining_ms: int
    fence: int | tuple[int, ...] | None
    previous_horizon: int
    previous: list[PreviousItem | None]


class GrantWithCheckpointsEntry(ShortGrantEntry):
    """A grant with the checkpoints of its keys. The list may be empty if no key has a checkpoint."""

    checkpoints: tuple[CheckpointItem | None, ...] = ()

    @property
    def attempt(self) -> AttemptDetails:
        """The `once` fields of this acquire response, collected from the trailing fields that subclasses add."""
        return AttemptDetails(*astuple(self)[_ATTEMPT_START:])


_ATTEMPT_START: Final = len(GrantWithCheckpointsEntry.__struct_fields__)
_ATTEMPT_FIELDS: Final = [(each.name, each.type, each.default) for each in fields(AttemptDetails)]

_SENT_WITH_NEXT_FIELD: Final = frozenset(
    {
        "generation",
        "doubt_age_ms",
        "doubt_later_attempts",
        "doubt_check_after_ms",
        "doubt_first_age_ms",
    }
)
"""The attempt fields with which no grant entry ends, because fields that entered the protocol together are sent together.

There are two such groups: `generation` to `verification`, and `doubt_first_age_ms` with `doubt_note`.
"""


def _list_attempt_field_counts() -> list[int]:
    """Return the numbers of attempt fields that a grant entry may have, in ascending order."""
    counts = [0]
    for count, name in enumerate(AttemptDetails.__struct_fields__, start=1):
        if name not in _SENT_WITH_NEXT_FIELD:
            counts.append(count)
    return counts


_GRANT_ENTRY_TYPES: Final[dict[int, Any]] = {
    count: defstruct(
        "GrantEntry", _ATTEMPT_FIELDS[:count], bases=(GrantWithCheckpointsEntry,), module=__name__
    )
    for count in _list_attempt_field_counts()
}
"""The grant entries by their number of attempt fields."""

if TYPE_CHECKING:
    GrantEntry = GrantWithCheckpointsEntry
else:
    GrantEntry = _GRANT_ENTRY_TYPES[
        len(_ATTEMPT_FIELDS)
    ]  # clients decode every grant as the longest entry


def extend_grant_entry(
    grant: ShortGrantEntry, checkpoints: tuple[CheckpointItem | None, ...], attempt: AttemptDetails
) -> Entry:
    """Combine `grant`, `checkpoints` and `attempt` into one stream message, using the shortest message class that fits them."""
    values, defaults = astuple(attempt), astuple(NO_ATTEMPT_DETAILS)
    count = next(each for each in _GRANT_ENTRY_TYPES if values[each:] == defaults[each:])
    entry: Entry = _GRANT_ENTRY_TYPES[count](*astuple(grant), checkpoints, *values[:count])
    return entry


class ReleasedEntry(Entry, tag=stream_wire.RELEASE):
    """The response to a release."""


class CancelledEntry(Entry, tag=stream_wire.CANCEL):
    """The response to cancelling an acquire, with the token that was released, if any."""

    released: int | None


class CompletedEntry(Entry, tag=stream_wire.COMPLETE):
    """The response to storing a result and releasing the lock. `remaining_ms` is how long the result will be kept."""

    remaining_ms: int


class CheckpointedEntry(Entry, tag=stream_wire.CHECKPOINT):
    """The response to storing a checkpoint."""


class MarkedEntry(Entry, tag=stream_wire.MARK):
    """The acknowledgement of a `MarkEntry` request, which records the progress of a `once` attempt."""


class ProblemEntry(Entry, tag=stream_wire.REFUSED):
    """The response to a call that failed or has an unknown outcome: status and body of the HTTP response."""

    status: int
    problem: dict[str, Any]


class WatchStartedEntry(Entry, tag=stream_wire.WATCH):
    """The confirmation that a watch has started. The watch will deliver the events that follow the revision `after`."""

    after: int
    first_revision: int


class EventsEntry(Entry, tag=stream_wire.EVENTS):
    """A batch of lock events for a watch. The watch has now covered the event log up to `revision`."""

    events: list[Any]
    revision: int


class WatchEndedEntry(Entry, tag=stream_wire.UNWATCH):
    """The response to cancelling a watch."""


# Pushed entries


class Greeting(Struct, kw_only=True, omit_defaults=True):
    """The protocol version, name and limits of a node, and its cluster's members."""

    version: int
    node: str = ""
    window: int
    frame_operations_max: int
    frame_bytes_max: int
    heartbeat_ms: int
    members: list[str] = []
    """The URLs of the cluster's nodes, if the handshake has asked for them. A node of 0.8.0 does not send them."""


class HelloEntry(Entry, tag=stream_wire.HELLO):
    """The first message that a node sends on a new stream connection."""

    greeting: Greeting


class SessionEndedEntry(Entry, tag=stream_wire.ENDED):
    """A notification that one of this connection's sessions has ended, and has lost all its locks."""

    session: str


class HoldsForcedEntry(Entry, tag=stream_wire.FORCED):
    """A notification that an operator has force-released the locks of `session` that `tokens` identifies."""

    session: str
    tokens: tuple[int, ...]


class LeaderEntry(Entry, tag=stream_wire.LEADER):
    """The notification of a new leader's name and URL."""

    node: str
    address: str


class MembersEntry(Entry, tag=stream_wire.MEMBERS):
    """The notification of the URLs of all nodes after a membership change."""

    addresses: list[str]


AnyNodeEntry = (
    SessionOpenedEntry | RenewedEntry | SessionClosedEntry | GrantEntry | ReleasedEntry | CancelledEntry
    | CompletedEntry | CheckpointedEntry | MarkedEntry | ProblemEntry | WatchStartedEntry | EventsEntry
    | WatchEndedEntry | HelloEntry | SessionEndedEntry | HoldsForcedEntry | LeaderEntry | MembersEntry
)  # fmt: skip
