"""The operations of the lock table, and the envelope in which they travel. Plain values without behaviour.

Each operation has an origin as its address. So it acts once, however often it is forwarded, and the node whose caller waits finds
the outcome when it applies the entry.

Operations are structs of msgspec: `codec.py` decodes them, with checks of types and ranges, in C. The order of the fields and the
tags are the format; `codec.py` says how it may grow.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple

from msgspec import Meta, Struct

from holdfast.table.values import Value

INTEGER_64_MAX: Final = 2**63 - 1
"""Larger integers are refused when they are decoded, so that arithmetic stays fast."""

REASON_CHARS_MAX: Final = 200
"""A reason is for people, so a longer one is cut off."""

Integer = Annotated[int, Meta(ge=-INTEGER_64_MAX, le=INTEGER_64_MAX)]

Mode = Literal["exclusive", "shared"]
OnUnclean = Literal["grant", "delay", "refuse"]
ReleaseOutcome = Literal["failed", "unclean", "no_effect", "unused"]


class _Travels(Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """`gc=False`: it holds strings, integers and tuples of them, so it is never a part of a circle."""


class Attempt(_Travels, frozen=True):
    """Marks a hold as an attempt at the work of `key`, its first key. An attempt that ends without a result leaves `key` in doubt.

    `digest` identifies the arguments of the work. `recover` lets the request take over a key that an attempt left in doubt.
    """

    key: str
    digest: str
    recover: bool = False


class Terms(_Travels, frozen=True):
    """The terms of a hold; part of the request, stored with waiter and hold.

    `mode` shared without `limit`: any number of shared holds at once. With `limit`: a semaphore of so many permits; while the key
    is in use, its limit belongs to it, and a request with another one (or none) is a conflict. `on_unclean`: what becomes of the
    keys when its holder does not end the hold itself: open at once, closed for `delay_ms`, or closed until an operator resolves
    it. `require_clean`: this request is refused rather than granted on a key whose last hold ended uncleanly.
    """

    mode: Mode = "exclusive"
    limit: Integer | None = None
    on_unclean: OnUnclean = "grant"
    delay_ms: Integer = 0
    require_clean: bool = False
    attempt: Attempt | None = None


PLAIN: Final = Terms()
"""An exclusive lock and nothing else: what almost every request asks for, compared by identity where it saves time."""


class Origin(NamedTuple):
    """Where an operation entered the cluster. `sequence` counts 1, 2, 3, ... within one boot of one node, without gaps."""

    node: str
    boot: int
    sequence: int


class OpenSession(_Travels, tag=1, frozen=True):
    session: str
    ttl_ms: Integer
    owner: str | None = None


class RenewSession(_Travels, tag=2, frozen=True):
    session: str


class CloseSession(_Travels, tag=3, frozen=True):
    session: str


class Acquire(_Travels, tag=4, frozen=True):
    """Ask for holds on all of `keys` or none, on these `terms`. `ttl_ms` set: `session` names an implicit session that is made
    for this request (its lease starts at the grant). `ttl_ms` None: `session` must be open. `request_id` None: the request cannot
    be repeated. `settled`: integer request ids at or below it are never executed again in this session. `context` names one task
    or thread of the session: a wait that would close a circle of such tasks is refused as a deadlock."""

    keys: tuple[str, ...]
    session: str
    ttl_ms: Integer | None = None
    wait_ms: Integer = 0
    request_id: Integer | str | None = None
    settled: Integer | None = None
    owner: str | None = None
    context: str | None = None
    terms: Terms = PLAIN


class Release(_Travels, tag=5, frozen=True):
    session: str
    token: Integer


class ReleaseWithOutcome(Release, tag=17, frozen=True):
    """Releases a hold and reports what became of its work.

    `failed`: the work is unfinished, so the checkpoint stays. `unclean`: the same, and `on_unclean` and `require_clean` apply.
    `no_effect`: a clean end, which also deletes an attempt and the doubt that it inherited. `unused`: the work never started, so
    the keys stay as the hold found them.
    """

    outcome: ReleaseOutcome


class Complete(_Travels, tag=10, frozen=True):
    """End the hold and store `result` as the response to requests for its keys within `retain_ms`."""

    session: str
    token: Integer
    result: str
    retain_ms: Integer


class CompleteKeys(Complete, tag=18, frozen=True):
    """Completes only `keys`, and releases the other keys of the hold."""

    keys: tuple[str, ...]


class Checkpoint(_Travels, tag=11, frozen=True):
    """Store the progress of the holder. The checkpoint stays with the keys until one of their holds ends cleanly. `number` counts
    the checkpoints of one hold: one that is not above the last is late, and changes nothing."""

    session: str
    token: Integer
    value: str
    number: Integer | None = None


class ForceRelease(_Travels, tag=12, frozen=True):
    """An operator ends the holds of `key`. `token` set: only if that one is (or was, by force) the hold of it."""

    key: str
    token: Integer | None
    reason: str
    operator: str


class ForceReleaseWithin(ForceRelease, tag=14, frozen=True):
    """The same by an operator whose right covers keys that begin with one of `prefixes`. If a hold has any other key, nothing
    ends. The prefixes are in the log, because a hold may begin between a check and the release."""

    prefixes: tuple[str, ...]


class Resolve(_Travels, tag=13, frozen=True):
    """An operator opens a key that was closed by the hold of `token`: in doubt, delayed, or done."""

    key: str
    token: Integer
    reason: str
    operator: str


class ResolveDone(Resolve, tag=19, frozen=True):
    """Marks the work of the hold `token` as done, and stores `result` for `retain_ms`."""

    result: str
    retain_ms: Integer


class SetLease(_Travels, tag=15, frozen=True):
    """The lease of a hold that has a session of its own lasts `ttl_ms` from now on. `deadline_ms` set: only if it still ends at
    this cluster time, which is what the caller has read."""

    session: str
    token: Integer
    ttl_ms: Integer
    deadline_ms: Integer | None = None


class ReplaceHold(_Travels, tag=16, frozen=True):
    """The hold of `token`, which has a session of its own, ends, and in the same moment another one of its keys begins, in a new
    session `successor`."""

    session: str
    token: Integer
    successor: str
    ttl_ms: Integer
    owner: str | None = None
    context: str | None = None


class Cancel(_Travels, tag=6, frozen=True):
    """The client gives up the acquire with this request id: its waiter is removed, its hold (if it was granted) is released."""

    session: str
    request_id: Integer | str


class Withdraw(_Travels, tag=7, frozen=True):
    """A node reports that the caller of this origin has disconnected: removes the waiter that is still attached there, and
    nothing else. The waiter's own origin gets `Withdrawn` too. Its request id (if it had one) can be used again."""

    node: str
    boot: Integer
    sequence: Integer


class Barrier(_Travels, tag=8, frozen=True):
    """Changes nothing; its outcome tells its node that everything acknowledged before is applied (a linearizable read follows)."""


class Malformed(_Travels, tag=9, frozen=True):
    """What the codec makes of an operation that it cannot read; the machine refuses it."""

    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]


Operation = (
    OpenSession
    | RenewSession
    | CloseSession
    | Acquire
    | Release
    | ReleaseWithOutcome
    | Complete
    | CompleteKeys
    | Checkpoint
    | ForceRelease
    | ForceReleaseWithin
    | Resolve
    | ResolveDone
    | SetLease
    | ReplaceHold
    | Cancel
    | Withdraw
    | Barrier
    | Malformed
)


class Entry(Value, frozen=True, gc=False):
    """One log entry: a batch, stamped by its leader in the step that appended it."""

    term: int
    elapsed_ms: int
    operations: tuple[tuple[Origin, Operation], ...] = ()
    wall_ms: int = 0
    """What the leader's wall clock said (Unix milliseconds): written into the event log for people, never compared with
    anything."""
    level: int = 1
    """The format level at which its leader wrote it (`levels.py`)."""
