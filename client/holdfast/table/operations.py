"""The operations of the lock table and the log entry that carries them, as immutable values.

Each operation has a unique origin. It therefore takes effect once however often it is forwarded, and the originating node can
match the outcome to its waiting caller.

The tags and the field order of these structs are the log format. `formats/levels.py` lists every field with its level.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple, final

from msgspec import Meta, Struct

from holdfast.table.containers.values import ImmutableRecord
from holdfast.table.portable import MoveState, PortableRecord
from holdfast.wire import AttemptMark, PendingState
from holdfast.wire import ReleaseOutcome as ReleaseOutcome

INTEGER_64_MAX: Final = 2**63 - 1
"""The largest integer accepted in an operation, which keeps arithmetic fast."""

REASON_CHARS_MAX: Final = 200
"""The length to which the error text of a malformed operation is truncated."""

Integer = Annotated[int, Meta(ge=-INTEGER_64_MAX, le=INTEGER_64_MAX)]

Mode = Literal["exclusive", "shared"]
OnUnclean = Literal["grant", "delay", "refuse"]

RedisKind = Literal["string", "hash", "untyped"]
"""The Redis type of a key. Format levels below 6 stored none, so their keys accept the commands of both."""

KEEP_TTL: Final = 0
"""The `ttl_ms` of a `RedisWrite` that leaves the deadline of its key unchanged."""


class _ArrayEncodedStruct(
    Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True
):
    """The base of structs that are encoded as msgpack arrays in the log.

    `gc=False` is safe because they contain only strings, integers and tuples, and cannot form reference cycles.
    """


class Attempt(_ArrayEncodedStruct, frozen=True):
    """The options that turn a lock request into a `once` attempt: one run of the work that `key` identifies.

    An attempt that ends without a result leaves `key` in doubt, unless the attempt only queried the provider (a lookup).

    Attributes:
        key: The key of the work, which is the request's first key.
        digest: Identifies the arguments of the work.
        recover: Lets the request take over a key that an attempt left in doubt.
        arguments: Text to keep while the key is in doubt.
        lookup: The holder only runs `recover`, until it marks the start of the body. Only a lookup takes over a pending key.
        any_digest: Skip the comparison of digests, and keep the digest that the key already has.
        verify: During a verification period, the first attempt at a key begins as a lookup.
        payment: The doubt that the attempt begins has a note and the time of the grant. On a closed key, which may be pending, the
            attempt begins as a lookup.
        reopen: A payment's attempt also takes a done key. That makes the key pending, with its result as the note.
        confirms: A grant from the queue begins as a lookup, so that a waiter that has died leaves no doubt.
    """

    key: str
    digest: str
    recover: bool = False
    arguments: str | None = None
    lookup: bool = False
    any_digest: bool = False
    verify: bool = False
    payment: bool = False
    reopen: bool = False
    confirms: bool = False

    def matches(self, digest: str | None) -> bool:
        """Return whether this attempt's arguments are compatible with the stored argument hash `digest`. None always matches."""
        return self.any_digest or digest in (None, self.digest)


class Terms(_ArrayEncodedStruct, frozen=True):
    """The options of a lock request, stored with its waiter and its hold.

    Attributes:
        mode: Exclusive, or shared with other holders.
        limit: The number of permits of a shared hold (a semaphore). All requests for a key in use must give the same limit.
        on_unclean: Whether an unclean end leaves the keys open, closed for `delay_ms`, or closed until resolved.
        delay_ms: How long `on_unclean="delay"` closes the keys.
        require_clean: Refuse this request if the last hold of a key ended uncleanly.
        attempt: Set if the hold is a `once` attempt.
    """

    mode: Mode = "exclusive"
    limit: Integer | None = None
    on_unclean: OnUnclean = "grant"
    delay_ms: Integer = 0
    require_clean: bool = False
    attempt: Attempt | None = None


DEFAULT_TERMS: Final = Terms()
"""The default terms: an exclusive lock without options. Hot paths compare against it by identity."""


class Origin(NamedTuple):
    """The unique id of an operation: the node that received it, that node's boot number, and a gapless sequence from 1."""

    node: str
    boot: int
    sequence: int


class OpenSession(_ArrayEncodedStruct, tag=1, frozen=True):
    """An operation that opens a session with a lease of `ttl_ms`."""

    session: str
    ttl_ms: Integer
    owner: str | None = None


class ReopenSession(OpenSession, tag=31, frozen=True):
    """A request to open a session, from a client that last used cluster `cluster_id` and may lock keys under `prefixes`."""

    cluster_id: str = ""
    prefixes: tuple[str, ...] = ("",)


class ReopenWithSilence(ReopenSession, tag=32, frozen=True):
    """A `ReopenSession` from a client that last heard from cluster `cluster_id` at most `silence_ms` ago."""

    silence_ms: Integer = INTEGER_64_MAX


class RenewSession(_ArrayEncodedStruct, tag=2, frozen=True):
    """An operation that restarts the lease of a session."""

    session: str


class CloseSession(_ArrayEncodedStruct, tag=3, frozen=True):
    """An operation that ends a session, releasing its holds and cancelling its waits."""

    session: str


@final
class Acquire(_ArrayEncodedStruct, tag=4, frozen=True):
    """An operation that acquires all of `keys` or none.

    With `ttl_ms`, it creates `session` as an implicit session whose lease starts at the grant; otherwise the session must be
    open. `request_id` makes retries idempotent. Integer request ids at or below `settled` are never executed again. `context`
    names a task or thread of the session, for deadlock detection.

    Extend it with a field, never with a subclass: rights and rate limits recognize an acquire by its exact type.
    """

    keys: tuple[str, ...]
    session: str
    ttl_ms: Integer | None = None
    wait_ms: Integer = 0
    request_id: Integer | str | None = None
    settled: Integer | None = None
    owner: str | None = None
    context: str | None = None
    terms: Terms = DEFAULT_TERMS


class Release(_ArrayEncodedStruct, tag=5, frozen=True):
    """An operation that releases the hold with the given token."""

    session: str
    token: Integer


class ReleaseWithOutcome(Release, tag=17, frozen=True):
    """A release that also reports the outcome of the work done under the lock.

    `failed`: the work is unfinished, so the checkpoint stays. `unclean`: the same, and `on_unclean` and `require_clean` apply.
    `no_effect`: the work changed nothing; from format level 8 on, a key that was already in doubt stays in doubt. `unused`: the
    work never started, so the keys return to their state before the acquire.
    """

    outcome: ReleaseOutcome


class ReleaseWithError(ReleaseWithOutcome, tag=25, frozen=True):
    """A release that also names the class of the error that ended the work."""

    error: str


class MarkAttempt(_ArrayEncodedStruct, tag=26, frozen=True):
    """An operation that records the progress of a running `once` attempt.

    The mark `lookup` means that the work will not start before a `body` mark. `pending` means that the provider will decide later,
    and should be asked after `check_after_ms`. `not_done` means that the earlier, in-doubt attempt had no effect.
    """

    session: str
    token: Integer
    mark: AttemptMark
    check_after_ms: Integer = 0


class MarkWithNote(MarkAttempt, tag=30, frozen=True):
    """An operation that marks a payment as pending, and saves the provider's outcome in `note` before the outcome is booked."""

    note: str = ""


class Complete(_ArrayEncodedStruct, tag=10, frozen=True):
    """An operation that ends a hold and stores `result` as the response to requests for its keys for `retain_ms`."""

    session: str
    token: Integer
    result: str
    retain_ms: Integer


class CompleteKeys(Complete, tag=18, frozen=True):
    """A `Complete` that marks only `keys` as done and releases the other keys of the hold."""

    keys: tuple[str, ...]


class Checkpoint(_ArrayEncodedStruct, tag=11, frozen=True):
    """An operation that stores a holder's progress until a hold of its keys ends cleanly.

    `number` orders the checkpoints of one hold. A checkpoint whose number is not above the stored one is ignored.
    """

    session: str
    token: Integer
    value: str
    number: Integer | None = None


class ForceRelease(_ArrayEncodedStruct, tag=12, frozen=True):
    """An operator's request to end the holds of `key`. With `token`, it applies only if that token holds the key."""

    key: str
    token: Integer | None
    reason: str
    operator: str


class ForceReleaseWithin(ForceRelease, tag=14, frozen=True):
    """A force-release by an operator who is authorized only for keys under `prefixes`.

    Nothing is released if a hold has any other key. The prefixes are in the log because a hold may begin between an
    authorization check and the release. With `alone`, the reader `token` ends without the other readers of the key.
    """

    prefixes: tuple[str, ...]
    alone: bool = False


class Resolve(_ArrayEncodedStruct, tag=13, frozen=True):
    """An operator's request to reopen a key that the hold `token` left in doubt, delayed or done."""

    key: str
    token: Integer
    reason: str
    operator: str


class ResolveDone(Resolve, tag=19, frozen=True):
    """An operator's request to mark the work of the hold `token` as done, storing `result` for `retain_ms`."""

    result: str
    retain_ms: Integer


class ResolveWithNewIdempotencyKey(Resolve, tag=27, frozen=True):
    """An operator's request to reopen a key, and to give its later attempts a new provider idempotency key."""


class ResolveIfUnchanged(_ArrayEncodedStruct, tag=33, frozen=True):
    """An operator's `request`, which applies only if the key still has the outcome `recorded`. An empty text means no outcome.

    `pending` says whether the operator saw the key as pending. If it is None, only the outcome is compared.
    """

    request: Resolve | ResolveDone | ResolveWithNewIdempotencyKey
    recorded: str
    pending: PendingState | None = None


class SetVerification(_ArrayEncodedStruct, tag=28, frozen=True):
    """An operator's request to start or end the period in which missing `once` records under `prefix` are not trusted.

    `duration_ms` is the minimum remaining time for `start`, and the maximum remaining time for `end`.
    """

    action: Literal["start", "end"]
    prefix: str
    duration_ms: Integer
    reason: str
    operator: str


class ImportRecords(_ArrayEncodedStruct, tag=29, frozen=True):
    """An operator's request to import another store's records under `prefix`. `floor` is that store's highest token.

    With `move`, it applies only while the table is receiving the move with that id. Without, it applies only if there is no seal.
    """

    records: tuple[PortableRecord, ...]
    floor: Integer
    prefix: str
    operator: str
    move: str | None = None


class ChangeMove(_ArrayEncodedStruct, tag=35, frozen=True):
    """An operator's request to set the state of the table's move to `new`, if it is still `expected`."""

    expected: MoveState | None
    new: MoveState


class ConfirmBackup(_ArrayEncodedStruct, tag=36, frozen=True):
    """An operator's report that a backup has just been verified and stored."""


class SetLease(_ArrayEncodedStruct, tag=15, frozen=True):
    """An operation that resets the lease of an implicit session to `ttl_ms` from now.

    With `deadline_ms`, it is a compare-and-set: it applies only if the lease still ends at that cluster time.
    """

    session: str
    token: Integer
    ttl_ms: Integer
    deadline_ms: Integer | None = None


class ReplaceHold(_ArrayEncodedStruct, tag=16, frozen=True):
    """An operation that atomically transfers a hold's keys from its implicit session to the new session `successor`."""

    session: str
    token: Integer
    successor: str
    ttl_ms: Integer
    owner: str | None = None
    context: str | None = None


class RedisRead(_ArrayEncodedStruct, frozen=True):
    """The condition that `key` still has the version that was read (`redis_reads.py`).

    With `free_since_token`, no lock with a higher token may have held the key meanwhile.
    """

    key: str
    version: tuple[Integer, Integer]
    free_since_token: Integer | None = None


class RedisListing(_ArrayEncodedStruct, frozen=True):
    """The condition that no lock whose name starts with `prefix` has begun or ended after event `revision`."""

    prefix: bytes
    revision: Integer


class RedisWrite(_ArrayEncodedStruct, frozen=True):
    """The new state of a Redis key. A `value` of None deletes it, and a `ttl_ms` of None means that it never expires.

    `is_new` asks for a new token even if the value is unchanged, because the key was deleted in between.
    """

    key: str
    value: bytes | None
    ttl_ms: Integer | None = None
    kind: RedisKind = "string"
    is_new: bool = False


class RedisTransaction(_ArrayEncodedStruct, tag=20, frozen=True):
    """An operation that applies all `writes` if all `reads` and the `listing` still hold, or else none.

    `epoch` is the database mode under which the keys were resolved.
    """

    writes: tuple[RedisWrite, ...]
    reads: tuple[RedisRead, ...] = ()
    owner: str = ""
    epoch: Integer = 0
    listing: RedisListing | None = None


class LoadRedisScript(_ArrayEncodedStruct, tag=21, frozen=True):
    """An operation that makes a Lua script known to all nodes. The table only stores it."""

    source: bytes


class FlushRedisScripts(_ArrayEncodedStruct, tag=22, frozen=True):
    """An operation that deletes all loaded Lua scripts."""


class SetRedisDatabases(_ArrayEncodedStruct, tag=23, frozen=True):
    """An operation that gives each Redis database number its own keys, or makes all numbers share them."""

    separate: bool


class QuotaValues(_ArrayEncodedStruct, frozen=True):
    """The fields of a `Quota` in the log."""

    prefix: str | None
    owner: str | None
    sessions: Integer | None
    holds: Integer | None
    waiters: Integer | None


class SetLimits(_ArrayEncodedStruct, tag=24, frozen=True):
    """An operation that sets the named limits and replaces the quotas, if the limits are still at `revision`."""

    revision: Integer
    values: tuple[tuple[str, Integer], ...]
    quotas: tuple[QuotaValues, ...]


class Cancel(_ArrayEncodedStruct, tag=6, frozen=True):
    """An operation that abandons an acquire: its waiter is removed or, if already granted, its hold is released."""

    session: str
    request_id: Integer | str


class Withdraw(_ArrayEncodedStruct, tag=7, frozen=True):
    """An operation that removes the waiter of a caller that has disconnected.

    The waiter's origin also receives `Withdrawn`, and its request id can be reused.
    """

    node: str
    boot: Integer
    sequence: Integer


class Barrier(_ArrayEncodedStruct, tag=8, frozen=True):
    """A no-op for linearizable reads: once it is applied, so is everything that was acknowledged before it."""


class CleanUp(_ArrayEncodedStruct, tag=34, frozen=True):
    """The leader's request to clean up more of the records that have ended (`cleanup.py`)."""


class Malformed(_ArrayEncodedStruct, tag=9, frozen=True):
    """The placeholder for an operation that could not be decoded. The machine refuses it."""

    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]


Operation = (
    OpenSession
    | ReopenSession
    | ReopenWithSilence
    | RenewSession
    | CloseSession
    | Acquire
    | Release
    | ReleaseWithOutcome
    | ReleaseWithError
    | MarkAttempt
    | MarkWithNote
    | Complete
    | CompleteKeys
    | Checkpoint
    | ForceRelease
    | ForceReleaseWithin
    | Resolve
    | ResolveDone
    | ResolveWithNewIdempotencyKey
    | ResolveIfUnchanged
    | SetVerification
    | ImportRecords
    | ChangeMove
    | ConfirmBackup
    | SetLease
    | ReplaceHold
    | RedisTransaction
    | LoadRedisScript
    | FlushRedisScripts
    | SetRedisDatabases
    | SetLimits
    | Cancel
    | Withdraw
    | Barrier
    | CleanUp
    | Malformed
)


class Entry(ImmutableRecord, frozen=True, gc=False):
    """A log entry: a batch of operations, with the leader's term and the time elapsed since the previous entry."""

    term: int
    elapsed_ms: int
    operations: tuple[tuple[Origin, Operation], ...] = ()
    wall_ms: int = 0
    """The leader's wall clock in Unix milliseconds, used only for display in the event log."""
    level: int = 1
    """The format level at which the leader wrote the entry."""
