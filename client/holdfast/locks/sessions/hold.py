"""`ClientHold`, the client's record of one acquire and of the resulting lock. Applications see it through `Grant`.

The record does no I/O and is thread-safe. `handover.py` defines its states. Every change is idempotent, because an interrupted
caller cannot know which of its changes took effect.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, cast

from holdfast.errors import LockLost, LossCode
from holdfast.locks.sessions.handover import END, Handover
from holdfast.locks.sessions.reentries import is_block
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.exits import is_work_failure
from holdfast.runtime.forks import count_forks

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextvars import Context

    from holdfast.locks.sessions.lease import HoldTimeLimit, Lease
    from holdfast.locks.sessions.pool_jobs import ContextMark
    from holdfast.locks.sessions.reentries import Reentries
    from holdfast.results.granted import GrantResponse
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.requester import FirstTry
    from holdfast.table.operations import ReleaseOutcome
    from holdfast.wire import AttemptMark

type Loss = tuple[LossCode, str]
"""The cause of a lock's loss, and its description."""


class HoldObserver(Protocol):
    """What measures a hold (`timings.py`)."""

    def note_end(self, hold: ClientHold) -> None:
        """Learn that `hold` is lost, or that its release begins."""

    def report(self, hold: ClientHold) -> None:
        """Record the ended `hold`. Safe to repeat."""


LEASE_EXPIRED_MESSAGE: Final = "the lease ran out before a renewal was acknowledged"


@dataclass(frozen=True, slots=True)
class Hooks:
    """The `on_at_risk` and `on_lost` callbacks of a lock. Awaitables that they return run in the background."""

    on_at_risk: tuple[Callable[[Any, float], object], ...] = ()
    on_lost: tuple[Callable[[Any], object], ...] = ()

    def merged_with(self, other: Hooks) -> Hooks:
        """Return these callbacks followed by another set, such as the client's."""
        if other is NO_HOOKS:
            return self
        return Hooks(self.on_at_risk + other.on_at_risk, self.on_lost + other.on_lost)


NO_HOOKS: Final = Hooks()


@dataclass(eq=False, slots=True)
class TransactionUse:
    """An open database transaction of the application, which keeps a lock held until the transaction ends.

    A later call in the same transaction may need one of these locks. It borrows that lock, because waiting would deadlock:

        time 0  a web request collects payment 1 and also locks the customer's key; its transaction keeps both locks
        time 1  it collects payment 2 of that customer: only the payment's key is acquired, and the customer's is borrowed
        time 2  the second call commits the transaction; the first call's locks stay held until the second call's lock ends
    """

    has_ended: Callable[[], bool]
    """A thread-safe check of whether the transaction is over, for cases in which the framework does not report the end."""
    owners: set[int] = field(default_factory=set)
    """The ids of the transaction's connections and its session, by which later calls recognize it."""
    is_for_lock: bool = False
    """Whether a lock has made this use, rather than a `once` call."""
    is_certain: bool = True
    """False while the transaction has only run statements that may have written."""
    was_seen_ended: bool = False
    warn_at: float | None = None
    """The time at which to warn that the transaction is still open. The first lease renewal sets this time."""


class TransactionBlock(Protocol):
    """A running block or function whose lock has `transaction=`."""

    session: Any
    """Its SQLAlchemy session or connection, or None for Django."""

    def keep(self, hold: ClientHold) -> None:
        """Make the block's open transactions users of `hold` and of its lenders."""


class OpenWatch(Protocol):
    """A `UseWatch` (`holds.py`) that has begun."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys for which the use has asked."""

    @property
    def is_reader(self) -> bool:
        """Whether the use has asked for a reader's lock."""

    def follow_close(self) -> None:
        """End the watch of an acquire whose client has closed."""

    def update(self) -> None:
        """Leave the hold to exactly those transactions that have written under it so far, and are still open."""

    def end(self, error: BaseException | None = None, *, has_worked: bool = True) -> None:
        """End the watch, because its user is about to leave the hold."""


@dataclass(eq=False, slots=True)
class KeptState:
    """The further state of a hold that transactions may keep."""

    newest_token: int
    """The token of the hold, or of the latest hold that has borrowed one of its keys."""
    completion: tuple[str, int] | None = None
    """After the commit, the result of `once` and its retention in milliseconds, which the end of the hold stores."""
    blocks: dict[object, TransactionBlock] = field(default_factory=dict)
    """The users that pass the hold on to their transactions when they leave."""
    keepers: set[object] = field(default_factory=set)
    """The callers, and the ids of the transactions' owners, under which the registry lists the hold as only kept."""
    late_commit: str | None = None
    """The message about a transaction that has committed after the hold's loss, which every later `LockLost` repeats."""


@dataclass(eq=False, repr=False, slots=True)
class AcquireRecord:
    """One lock in the linked list that each `contextvars` context has. `context_holds.py` keeps and reads these lists."""

    client: int
    hold: ClientHold | None
    """The lock, while it is held."""
    previous: AcquireRecord | None
    room: int
    """The number of further records after which the list is pruned."""


class HoldSession(Protocol):
    """The interface of `Session` for code that works with a held lock. The first thirteen members are thread-safe."""

    is_open: bool

    @property
    def id(self) -> str:
        """The session's id at the cluster."""

    @property
    def warn(self) -> Callable[..., None]:
        """The function that logs a warning, or counts it if it is one of many (`WarningSummary.warn`)."""

    @property
    def warn_once(self) -> Callable[[str, str], None]:
        """The function that logs a warning about a key once for each client (`HoldRegistry.warn_once`)."""

    @property
    def note_user(self) -> Callable[[ClientHold, object], None]:
        """The function that indexes a further use of a lock (`HoldRegistry.note_user`)."""

    @property
    def note_only_kept(self) -> Callable[[ClientHold], None]:
        """The function that indexes a lock which is left to its transactions (`HoldRegistry.note_only_kept`)."""

    def is_healthy(self) -> bool:
        """Return whether the session is open, and its lease has neither expired nor come close to expiring."""

    def begin_release(self, hold: ClientHold) -> bool:
        """Mark a hold as released locally. Return False if the hold had already ended."""

    def prepare_keeping(self, hold: ClientHold) -> KeptState:
        """Let database transactions keep `hold`, and later calls find it. Return `hold.kept`."""

    def leave_in_background(self, hold: ClientHold, user: object) -> None:
        """Record that `user`, such as a transaction, no longer needs the lock. If no user is left, release it in the background."""

    def end_overdue_in_background(self, hold: ClientHold) -> None:
        """Report the loss of a hold whose last user has found it overdue, or release it if its lease has been extended since."""

    def leave_when(self, has_ended: Callable[[], bool], hold: ClientHold, user: object) -> None:
        """Poll for the end of a transaction that is ending, and then call `leave_in_background`."""

    def forget_if_refused(self, hold: ClientHold) -> bool:
        """Stop tracking a refused acquire. Return False if `clean_up` must run all the same."""

    def forget(self, hold: ClientHold) -> None:
        """Stop tracking `hold`, after the cluster has acknowledged the release of its lock."""

    def mark_ended(self, hold: ClientHold) -> None:
        """Mark `hold` as released and stop tracking it, after the cluster has acknowledged the release or stored the result."""

    def clean_up(self, hold: ClientHold) -> None:
        """Release the lock of `hold`, or cancel its acquire, in the background. Do nothing if the lock is in use. Idempotent."""

    async def wait_for_cleanup(self, hold: ClientHold) -> None:
        """Wait briefly until the store has acknowledged the background release or cancel of `hold`."""

    async def release(self, hold: ClientHold) -> bool:
        """Release a hold that is no longer in use, and return whether the cluster acknowledged the release."""

    def prepare_release(self, hold: ClientHold) -> bool:
        """Mark a lock that is no longer in use as released in the client. Return whether `send_release` must be called next."""

    async def send_release(self, hold: ClientHold, first: FirstTry | None = None) -> bool:
        """Send the release request that follows `prepare_release`, and return whether the cluster acknowledged it."""

    async def checkpoint(self, hold: ClientHold, value: str) -> None:
        """Store `value` as a progress checkpoint, which the next holder of the lock can read."""

    async def mark(
        self,
        hold: ClientHold,
        mark: AttemptMark,
        check_after_ms: int | None,
        note: str | None,
        first: FirstTry | None = None,
    ) -> None:
        """Tell the store which stage (`mark`) the running `once` attempt has reached."""

    async def complete(
        self,
        hold: ClientHold,
        result: str,
        retain_ms: int,
        keys: list[str] | None = None,
        first: FirstTry | None = None,
    ) -> None:
        """Store `result` for `retain_ms` milliseconds as the result of the work, and release the lock."""


class ClientHold(Handover):
    """The client-side state of one acquire by a task or thread (the `holder`), and of the resulting held lock.

    The lock is released when the last of its `users` leaves. A user is a `with` block, an `acquire_lock` call (`Claim`), an open
    database transaction (`TransactionUse`), or another `ClientHold` that relies on one of the locked keys.
    """

    __slots__ = (
        "__weakref__",
        "_clock",
        "_forks",
        "_loss",
        "caller",
        "caller_name",
        "checkpoint_number",
        "client",
        "context",
        "context_mark",
        "error_name",
        "error_type",
        "grant",
        "granted_at",
        "has_tried_completion",
        "has_worked",
        "holder",
        "hooks",
        "is_attempt",
        "is_on_loop_thread",
        "is_unclean_on_error",
        "job",
        "kept",
        "lease",
        "lenders",
        "on_end",
        "original",
        "outcome",
        "record",
        "reentries",
        "report_at",
        "request_id",
        "response",
        "session",
        "time_limit",
        "timing",
        "token",
        "users",
        "watches",
    )

    declared_losses: ClassVar[int] = 0
    """A number that changes whenever a session of this process has declared a lock lost."""

    response: GrantResponse
    """The cluster's grant. It is set before the state is `granted`, as are `token`, `grant` and the options."""
    granted_at: int
    """The position of the grant among the database statements of this process. It is set with `response`."""
    caller_name: str
    """The name under which the request has shown its holder to the store."""
    _loss: Loss

    def __init__(self, session: HoldSession, lease: Lease, clock: Clock, holder: object) -> None:
        """Create the record of an acquire by the task or thread `holder`. This sends no request."""
        self._path = {1: "requested"}  # as in the base class, without the cost of a call
        self.session: HoldSession = session
        self.lease: Final = lease
        self.holder: object = holder
        """The task or thread that cannot go on while the acquire waits."""
        self.caller: object = holder
        """The task or thread that owns the lock. With a blocking client under asyncio, `holder` is this task's thread.
        After `wait_for(lock.acquire())`, it is the temporary task that has run the acquire."""
        self.record: AcquireRecord | None = None
        """The entry of the hold in its caller's context. A lock of the asynchronous client needs none."""
        self.context_mark: ContextMark | None = None
        """The very context of an acquire by a pool's job."""
        self.job: object = None
        """The job of a thread pool that has acquired the lock."""
        self.report_at: float | None = None
        """The time at which to log that the lock is still held, after a `release_lock` that may have been its holder's."""
        self.client: object = None
        """A reference that keeps the client from being garbage-collected until the lock is released or lost."""
        self.request_id: int = 0
        self.token: int = 0
        self.grant: object = None
        """The `Grant` that wraps this hold, for the caller and its callbacks."""
        self.users: Final[dict[object, Callable[[], object] | None]] = {}
        """The users of the hold, outermost first, each with the function that stops its body if the lock is lost."""
        self.watches: Final[dict[object, OpenWatch]] = {}
        """The watch of each user whose writes make a transaction keep the hold."""
        self.kept: KeptState | None = None
        self.lenders: tuple[ClientHold, ...] = ()
        """The holds, kept by a transaction, from which this hold has borrowed keys."""
        self.hooks: Hooks = NO_HOOKS
        self.context: Context | None = None
        """The context variables of the acquire, for its callbacks."""
        self.time_limit: HoldTimeLimit | None = None
        self.is_attempt: bool = False
        self.is_on_loop_thread: bool = False
        """Whether a task has called the blocking client itself, so that a wait of the holder would stop that task."""
        self.reentries: Reentries | None = None
        """The later uses, once the lock has been entered again."""
        self.original: ClientHold | None = None
        """For the released copy of a hold: the hold itself, which other uses have kept."""
        self.is_unclean_on_error: bool = False
        self.outcome: ReleaseOutcome | None = None
        """What the release reports; None is a clean end."""
        self.error_type: type[BaseException] | None = None
        """The class of the exception that ended the outermost block."""
        self.error_name: str | None = None
        """The error name for an attempt's release instead of `error_type`, if the exception is wrapped or none is raised."""
        self.checkpoint_number: int = 0
        self.on_end: Callable[[ClientHold], None] | None = None
        """The function to call when the lock is lost, or its release begins. Only the asynchronous client sets one."""
        self.timing: HoldObserver | None = None
        """The measurement of the hold, if the client is instrumented."""
        self.has_worked: bool = False
        self.has_tried_completion: bool = False
        """Whether the application has called `complete`, which may have ended the hold even if it raised."""
        self._clock = clock
        self._forks = count_forks()

    @property
    def is_manual(self) -> bool:
        """Whether the lock was taken with `acquire_lock`, so that `release_lock(key)` can release it."""
        return bool([each for each in list(self.users) if getattr(each, "claim", None) is each])

    @property
    def is_active(self) -> bool:
        """Whether the lock has been granted, and has not been released or lost since."""
        return self.state in ("granted", "delivered")

    @property
    def is_reentered(self) -> bool:
        """Whether a further use has ever entered the lock."""
        return self.reentries is not None

    @property
    def admits_readers(self) -> bool:
        """Whether a nested reader may enter the lock ahead of a waiting writer."""
        return self.reentries is None or self.reentries.admits_readers

    @property
    def is_only_kept(self) -> bool:
        """Whether the lock is still held only for an open database transaction, with no block or function running under it."""
        users = list(self.users)
        return bool(users) and all(
            isinstance(each, TransactionUse) or (isinstance(each, ClientHold) and each.is_only_kept)
            for each in users
        )

    @property
    def has_running_block(self) -> bool:
        """Whether a `with` block or a decorated function uses the lock. Unlike `acquire()`, no other caller can end that use."""
        return any(map(is_block, self.list_running_users()))

    def admits_reader_of(self, keys: tuple[str, ...]) -> bool:
        """Return whether this is a valid reader's lock on all of `keys`, which a nested reader may enter."""
        granted = self.response
        is_read = granted.mode == "shared" and granted.limit is None
        if not (is_read and set(keys) <= set(granted.keys) and self.remaining() > 0.0):
            return False
        return self.admits_readers

    def list_transaction_uses(self) -> list[TransactionUse]:
        """Return the database transactions that keep the lock."""
        return [each for each in list(self.users) if isinstance(each, TransactionUse)]

    def list_running_users(self) -> list[object]:
        """Return the blocks and `acquire_lock` calls that use the lock, outermost first."""
        return _select_running(list(self.users))

    def find_grant(self, user: object) -> Any:
        """Return the `Grant` that `user` has been given."""
        return self.grant if self.reentries is None else self.reentries.find_grant(user)

    # -- borrowing keys

    def list_with_lenders(self) -> list[ClientHold]:
        """Return this hold, and all holds on whose keys it relies."""
        found = [self]
        for hold in found:  # the loop also visits what it appends
            found.extend(each for each in hold.lenders if each not in found)
        return found

    def borrow_from(self, lender: ClientHold) -> None:
        """Make `lender` last as long as this hold, unless the two would then keep each other for ever."""
        if lender not in self.lenders and self not in lender.list_with_lenders():
            self.lenders += (lender,)
            lender.users[self] = None

    def forget_lender(self, lender: ClientHold) -> None:
        """Stop relying on `lender`. The caller must then take this hold out of the lender's users."""
        self.lenders = tuple(each for each in self.lenders if each is not lender)

    def leave_kept_lenders(self) -> None:
        """Leave to their transactions the lenders that are kept too, so that the commit releases them itself."""
        for lender in self.lenders:
            if lender.list_transaction_uses():
                self.forget_lender(lender)
                lender.session.leave_in_background(lender, self)

    # -- the caller's side

    def enter(self, user: object, stop_body: Callable[[], object] | None = None) -> bool:
        """Add `user`, such as a `with` block, to the lock's users. Return False if the lock has ended; then call `give_back`."""
        self.users[user] = stop_body
        return self._clock.now() < self.lease.deadline and self.deliver()

    def enter_again(self, user: object, stop_body: Callable[[], object] | None = None) -> bool:
        """Add `user` to a lock that is in use. Return False if it has ended, or is about to; then call `give_back`."""
        return self.enter(user, stop_body) and (self.is_attempt or self.has_user_besides(user))

    def has_user_besides(self, user: object) -> bool:
        """Return whether the lock has another user. If not, the last one has left on another thread, and may be releasing it.

        Call this after adding `user`. `leave` also changes the users before it counts them, so one of the two sees the other.
        """
        # Not `any` with a generator: closing that early could swallow a `KeyboardInterrupt`.
        others = [each for each in list(self.users) if each is not user]
        return bool(others)

    def leave(self, user: object, error: BaseException | None = None) -> bool:
        """Record that `user`, such as a `with` block, has finished with the lock. Return whether the lock must now be released.

        `error` marks the work as failed only in the outermost block, because an outer block may catch an inner block's error.
        """
        users = self.users
        if self.watches and (watch := self.watches.pop(user, None)) is not None:
            watch.end(error)
        is_kept = self.kept is not None and self._pass_to_transactions(self.kept, user)
        if error is not None and self._is_outermost(user):
            self.error_type = type(error)
            if self.outcome not in ("no_effect", "unused") and is_work_failure(error):
                self.mark_failed()
        users.pop(user, None)
        if (claim := getattr(user, "claim", None)) is not None:
            claim.end()
        if self.reentries is not None:
            self._forget_user(self.reentries, user, is_kept=is_kept)
        if self.kept is not None and self.is_only_kept:
            self.session.note_only_kept(self)
        if self.grant is None:  # the hold has ended under this user
            self.drop_references()
        return not users and count_forks() == self._forks

    def _forget_user(self, reentries: Reentries, user: object, *, is_kept: bool) -> None:
        """End the grant of a use that has left others behind, unless its transaction goes on using it (`is_kept`)."""
        grant = reentries.remove(user)
        others = list(self.users) if self.response.mode == "shared" else self.list_running_users()
        if grant is None or is_kept or not (others and self.remaining() > 0.0):
            return
        if self.grant is grant:  # the callbacks need one that is still in use
            self.grant = reentries.find_grant(others[0])
        reentries.detach_grant(grant)

    def _pass_to_transactions(self, kept: KeptState, user: object) -> bool:
        """Let the open transactions of `user` keep the lock. Return whether it has `transaction=`, and the lock is kept."""
        block = kept.blocks.pop(user, None)
        if block is None:
            return False
        block.keep(self)
        if self.list_running_users() == [user]:
            self.leave_kept_lenders()
        return bool(self.list_transaction_uses())

    def _is_outermost(self, user: object) -> bool:
        if self.is_attempt:  # a kept attempt has its outcome already
            return list(self.users) == [user]
        return self.list_running_users() == [user]

    def find_user(self, grant: object) -> object:
        """Return the block or acquire that has been given `grant`, or None if that use has ended."""
        users = list(self.users) if self.reentries is None else self.reentries.list_users(grant)
        running = _select_running(users)
        return running[-1] if running else None

    async def release_use(self, user: object) -> bool:
        """End the use of `user`. Return True if another use still holds the lock, or the release is acknowledged."""
        if self.leave(user):
            return await self.session.release(self)
        return self.remaining() > 0.0

    def give_back(self, user: object = None) -> None:
        """Undo `enter` for a `user` that ran no code, and give the lock up if no user is left. Call `Session.clean_up` next."""
        self._mark_unused(user)
        if (watch := self.watches.pop(user, None)) is not None:
            watch.end(has_worked=False)
        self.users.pop(user, None)
        if (claim := getattr(user, "claim", None)) is not None:
            claim.end()
        if self.reentries is not None:
            self._forget_user(self.reentries, user, is_kept=False)
        if not self.users:
            self.abandon()

    def begin_work(self, user: object) -> None:
        """Record that work begins, or raise `LockLost` if the hold is lost. Call this immediately before the application's code."""
        is_first, self.has_worked = not self.has_worked, True
        if (loss := self.find_loss()) is not None:
            if is_first:
                self._mark_unused(user)
            raise self.build_loss_error(loss)

    def _mark_unused(self, user: object) -> None:
        """Record that `user` ran no code under the lock, so the lock is safe to release even if lost. Skip a re-entered lock."""
        if user in self.users and not self.is_reentered:
            self.outcome = "unused"

    def mark_failed(self) -> None:
        """Record that the work under the lock has failed, so that the release reports the failure."""
        self.outcome = "unclean" if self.is_unclean_on_error else "failed"

    def drop_references(self) -> None:
        """Let go of all that refers back to a grant. Call this after the hold is unregistered, when no callback follows.

        A program may keep its grant in a context variable. The context of an acquire then names the previous grant, and so
        keeps all earlier ones in memory. The grant and the caller's task form cycles, which only the garbage collector frees.
        """
        self.grant = self.context = None
        if self.reentries is not None:
            self.reentries.clear()
        if self.users:
            return  # a block that has completed its lock is still found by its caller
        # A thread's identity stays. It has no context, and that thread may be reading it from this hold right now.
        if not hasattr(self.holder, "thread"):
            self.holder = None
        if self.caller is not self.holder:
            self.caller = None

    def build_released_copy(self) -> ClientHold:
        """Return a hold of the same grant that is released already, and that no session knows."""
        copy = ClientHold(self.session, self.lease, self._clock, None)
        copy.response, copy.token, copy.original = self.response, self.token, self
        copy.accept()
        copy.deliver()
        copy.release()
        return copy

    def build_released_copy_without_session(self) -> ClientHold:
        """Return what `build_released_copy` does, but with no reference to the client."""
        from holdfast.runtime.clock import BootClock  # it loads asyncio, which this module must not

        copy = self.build_released_copy()
        copy.session, copy.original, copy._clock = cast("HoldSession", None), None, BootClock()  # noqa: SLF001 - its own class
        return copy

    # -- validity

    def lose(self, code: LossCode, reason: str) -> bool:
        """Mark the lock as lost for `reason`, and return True if the application held it until now. Call this on the event loop."""
        if self.state == "lost":
            return False
        self._loss = code, reason
        was_held = self.revoke()
        ClientHold.declared_losses += 1
        return was_held

    def lose_at_release(self, code: LossCode, reason: str) -> None:
        """Mark a released lock as lost for `reason`, because the response to its release shows that it had ended before."""
        self._loss = code, reason
        self.correct_release()

    def remaining(self) -> float:
        """Return the seconds for which the lock is certainly still held, or 0.0."""
        if not self.is_active or count_forks() != self._forks:
            return 0.0
        now, limit = self._clock.now(), self.time_limit
        left = self.lease.remaining(now)
        return left if limit is None else max(0.0, min(left, limit.ends_at() - now))

    def has_lease_run_out(self) -> bool:
        """Return whether the store may have ended the hold's session by now, whatever the client has done with it."""
        return self._clock.now() >= self.lease.deadline

    def measure_seconds_since_request(self) -> float:
        """Return the seconds since the lock was requested, which are an upper bound on the grant's age."""
        return self._clock.now() - self.response.sent_at

    def record_progress(self) -> None:
        """Restart the timer that gives the lock up after `progress_within` seconds without progress, if the lock is still held."""
        if self.time_limit is not None and self.remaining() > 0.0:
            self.time_limit.record_progress(self._clock.now())

    def find_loss(self) -> Loss | None:
        """Return why the lock is or may be lost, or None. This checks the deadlines directly, because the event loop may lag."""
        loss: Loss | None = None
        if count_forks() != self._forks:
            loss = LossCode.FORKED, "this process was forked from the one that holds the lock"
        elif (now := self._clock.now()) >= self.lease.deadline:
            loss = LossCode.NOT_RENEWED, LEASE_EXPIRED_MESSAGE
        elif self.time_limit is not None:
            loss = self.find_exceeded_limit(now)
        for lender in self.lenders:
            loss = loss or lender.find_loss()
        if END not in self._path:  # read last, so that a caller acts on the newest state
            return loss
        return self._loss if self.state == "lost" else None

    def find_loss_at_release(self) -> Loss | None:
        """Return the loss that the response to the release has shown, or None."""
        return self._loss if self.is_lost_at_release else None

    def find_loss_code(self) -> LossCode | None:
        """Return the cause for which the session has declared the lock lost, or None."""
        return self._loss[0] if self.state == "lost" else None

    def schedule_report(self) -> None:
        """Have the session log an error if the lock is still held after another TTL."""
        if self.report_at is None:
            self.report_at = self._clock.now() + self.lease.ttl

    def find_exceeded_limit(self, now: float) -> Loss | None:
        """Return an error code and message if the lock's `max_hold` or `progress_within` limit has passed at `now`, or None."""
        limit = self.time_limit
        if limit is None or now < limit.ends_at():
            return None
        if limit.has_exceeded_max_hold(now):
            return LossCode.MAX_HOLD, f"the hold exceeded max_hold of {limit.max_hold:g} s"
        return LossCode.NO_PROGRESS, f"no progress was reported for {limit.progress_within:g} s"

    def build_loss_error(self, loss: Loss) -> LockLost:
        """Build the `LockLost` exception from `loss`, which has the code and the reason for losing the lock."""
        keys, (code, reason) = self.response.keys, loss
        when = "before its body began" if self.outcome == "unused" else "while its body ran"
        message = f"{describe_keys(keys)} was lost {when}: {reason}"
        error = LockLost(message, keys=keys, token=self.token, reason=reason, code=code)
        for each in self.list_with_lenders():
            if each.kept is not None and each.kept.late_commit is not None:
                error.args, error.is_committed = (each.kept.late_commit,), True
        return error

    def raise_if_lost(self) -> None:
        """Raise `LockLost` if the hold is lost."""
        if (loss := self.find_loss()) is not None:
            raise self.build_loss_error(loss)

    def require_held(self) -> None:
        """Raise `LockLost` if the lock was lost, or `RuntimeError` if it was already released."""
        self.raise_if_lost()
        if self.state == "released":
            raise RuntimeError("cannot use this grant: its lock was already released or completed")

    def report_loss_at_exit(self, loss: Loss, error: BaseException | None) -> None:
        """Raise `LockLost` when the `with` block of a lost lock exits, unless the block is already raising `error`."""
        if error is None:
            raise self.build_loss_error(loss)


def _select_running(users: list[object]) -> list[object]:
    return [each for each in users if not isinstance(each, (TransactionUse, ClientHold))]
