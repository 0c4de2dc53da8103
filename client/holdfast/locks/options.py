"""The options of a lock, defined once for the asynchronous and the blocking client.

The docstring of this package has the steps for adding an option. Limits that only the cluster knows are checked there.
"""

from __future__ import annotations

import functools
import inspect
import math
from dataclasses import fields, replace
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn, TypedDict

from holdfast import wire
from holdfast.locks.sessions.hold import NO_HOOKS, ClientHold, Hooks
from holdfast.protocol import bodies
from holdfast.results.locks import MS_PER_SECOND
from holdfast.runtime.contexts import check_context_label
from holdfast.runtime.docstrings import join_paragraphs, split_paragraphs
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.values import hashable_dataclass

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from holdfast.locks.grant import Grant

Mode = Literal["exclusive", "shared"]
OnUnclean = Literal["grant", "delay", "refuse"]
type CallbackWrapper = Callable[[Callable[..., object]], Callable[..., object]]
"""A function that adapts the user's callbacks, as the blocking API does to run them on threads."""


WAIT_OPTIONS_CACHE_SIZE: Final = 64
"""The number of cached option objects for locks that set only `wait`."""
WAIT_CACHED_MAX: Final = 1000
"""The smallest `wait` whose options are not cached. Long waits are rare, and often computed anew for each call."""


class Inherited(Enum):
    """The default of an argument that overrides an option of a lock, and for which None has a meaning."""

    FROM_LOCK = "the option of the lock"


class HoldKeywords(TypedDict, total=False):
    """The keyword options of `shared`, `semaphore` and `campaign`: all lock options except `mode` and `limit`."""

    wait: Duration | None
    ttl: Duration | None
    max_hold: Duration | None
    progress_within: Duration | None
    context: str | None
    reentrant: bool
    on_unclean: OnUnclean
    delay: Duration | None
    require_clean: bool
    unclean_on_error: bool
    on_at_risk: Callable[[Grant, float], object] | None
    on_lost: Callable[[Grant], object] | None
    transaction: object


class LockKeywords(HoldKeywords, total=False):
    """The keyword options of `lock` and `locked`."""

    mode: Mode
    limit: int | None


@hashable_dataclass
class LockOptions:
    """The validated options of one lock. An invalid value raises `ValueError` or `TypeError`.

    Every duration is a number of seconds or a `timedelta`.

    * `wait`: Seconds to wait in the queue. 0 does not wait, and None waits without limit.
    * `ttl`: The lease in seconds of a dedicated session for this lock.
    * `max_hold`: Seconds after which the lock is lost even if it could be renewed. Uses a dedicated session.
    * `progress_within`: Seconds without `grant.progress()` after which the lock is lost. Uses a dedicated session.
    * `context`: A short note that operators see, followed by the name of the task or thread. On SQL and Redis, each lock has its
      own note. A cluster and `memory://` detect deadlocks by this text, so there it describes the task or thread: further locks
      show the note of its first lock, or none if that had none, until it holds no lock.
    * `reentrant`: Whether a task or thread that already holds the keys may enter again, with a grant of its own. A shared lock
      does so without this option if it would otherwise queue behind a writer. A re-entry cannot add keys, or change the mode or
      the limit, and the last use to end releases the lock. The `sync_to_async` calls of one task count as one caller.
    * `mode`: `"exclusive"` or `"shared"`.
    * `limit`: The number of permits, which makes a shared lock a semaphore.
    * `on_unclean`: What follows if this hold expires or is forced. `"grant"` serves the next waiter, `"delay"` closes the
      keys for a while, and `"refuse"` closes them until an operator resolves them.
    * `delay`: Seconds to keep the keys closed with `on_unclean="delay"`. Waiters stay in the queue meanwhile, and a call that does
      not wait raises `KeyClosed`.
    * `require_clean`: Whether to raise `InDoubt` if the previous hold ended uncleanly and is not resolved. This is weaker than
      `on_unclean="refuse"`: a worker without this option still gets the lock, and its clean release, though not a failed one,
      clears the unclean end. Also, a cluster remembers only `unclean_max` such ends, or `previous_max` for keys of the Redis port.
    * `on_at_risk`: Called with the grant and the seconds left when this lock is about to be lost.
    * `on_lost`: Called with the grant when this lock is lost.
    * `unclean_on_error`: Whether an exception in the block is an unclean end, for `on_unclean` and `require_clean`.
    * `transaction`: By default, a lock other than a permit lasts until each Django or SQLAlchemy transaction that has written under
      it has ended, and that transaction may take its keys again. False ends the lock with its block. To keep the lock also for a
      transaction that writes only later, name it: True for Django's `atomic()`; for SQLAlchemy a session or a connection, a
      function that returns it, or with `locked` the name of its argument. An acquire raises `Unsuitable` if the end of a
      transaction cannot be observed.
    """

    wait: float | None = 0.0
    ttl: float | None = None
    max_hold: float | None = None
    progress_within: float | None = None
    context: str | None = None
    reentrant: bool = False
    mode: Mode = "exclusive"
    limit: int | None = None
    on_unclean: OnUnclean = "grant"
    delay: float | None = None
    require_clean: bool = False
    on_at_risk: Callable[[Grant, float], object] | None = None
    on_lost: Callable[[Grant], object] | None = None
    unclean_on_error: bool = False
    transaction: object = None

    def __post_init__(self) -> None:
        for name in _DURATIONS:
            setattr(self, name, to_seconds(getattr(self, name)))
        if self.ttl is not None:
            check_ttl(self.ttl)
        check_wait(self.wait)
        check_time_limit("max_hold", self.max_hold)
        check_time_limit("progress_within", self.progress_within)
        check_context_label(self.context)
        _check_mode(self.mode, self.limit)
        _check_on_unclean_option(self.on_unclean, self.delay)

    def body(self, format_level: int) -> dict[str, Any]:
        """Return a new dictionary of the acquire request's fields that these options set, for a store at `format_level`."""
        body: dict[str, Any] = {}
        if self.mode != "exclusive":
            body["mode"] = self.mode
        if self.limit is not None:
            body["limit"] = self.limit
        if self.on_unclean != "grant":
            body["on_unclean"] = self.on_unclean
        if self.delay is not None:
            body["delay_ms"] = round(self.delay * MS_PER_SECOND)
        if self.require_clean:
            body["require_clean"] = True
        return body

    @property
    def wait_seconds(self) -> float:
        """The maximum wait in seconds, or infinity if it is unlimited."""
        return math.inf if self.wait is None else self.wait

    @property
    def hooks(self) -> Hooks:
        """The callbacks of this lock."""
        return build_hooks(self.on_at_risk, self.on_lost)

    @property
    def is_bounded(self) -> bool:
        """Whether `max_hold` or `progress_within` limits the hold."""
        return self.max_hold is not None or self.progress_within is not None

    @property
    def is_reader(self) -> bool:
        """Whether the lock is shared, and no permit of a semaphore."""
        return self.mode == "shared" and self.limit is None

    @property
    def has_transaction(self) -> bool:
        """Whether the lock names a database transaction, until whose end it lasts."""
        return self.transaction is not None and self.transaction is not False

    def session_ttl(self, client_ttl: float) -> float | None:
        """Return the TTL of this lock's dedicated session, or None if it uses the shared session.

        A hold with a time limit needs a dedicated session, so that its renewal can stop without affecting other locks.
        """
        if self.ttl is not None:
            return self.ttl
        return client_ttl if self.is_bounded else None


@hashable_dataclass
class AttemptOptions(LockOptions):
    """The options of one call of a `once` handler."""

    recover: bool = False
    has_default_wait: bool = False
    """Whether the application has not chosen `wait`. It then limits the wait for a holder, but not the length of a batch."""
    digest: str = ""
    arguments: str | None = None
    lookup: bool = False
    any_digest: bool = False
    verify: bool = False
    payment: bool = False
    reopen: bool = False
    is_rebuilt: bool = False
    """Whether `reconcile` has reconstructed the call's arguments, which are then accepted only if their own digest matches."""
    kept_hold: ClientHold | None = None
    """The hold of an earlier call with the same key, which this call enters instead of acquiring that key."""
    owners: frozenset[int] = frozenset()
    """The ids of the call's database sessions and connections. It may use the keys that their transactions keep, on any thread."""
    names_session: bool = False
    """Whether `transaction=` names a session. The call then uses no lock that only its thread or task shows to be its own."""

    def __post_init__(self) -> None:
        """Skip the checks, which ran when the function was decorated."""

    def body(self, format_level: int) -> dict[str, Any]:
        """Return the fields of the acquire request, including the `attempt` field that `once` needs."""
        body = LockOptions.body(self, format_level)
        # Nodes that state no level would refuse the flag, and a lookup has no need of it.
        confirms = format_level > wire.UNSTATED_FORMAT_LEVEL and not self.lookup
        body["attempt"] = bodies.OnceAttemptBody(
            self.digest,
            self.recover,
            self.arguments,
            self.lookup or None,
            self.any_digest or None,
            self.verify or None,
            self.payment or None,
            self.reopen or None,
            confirms or None,
        )
        return body


class SkippableOptions(LockOptions):
    """The options of a call that is skipped if its lock is busy. Tracing does not record such a refusal as an error."""

    __slots__ = ()


@hashable_dataclass
class BorrowingOptions(LockOptions):
    """The options of one acquire with `transaction=`, or of a plain one in a Django transaction that keeps locks."""

    kept_holds: tuple[ClientHold, ...] = ()
    """With `transaction=`, that transaction's holds. The acquire may borrow their keys, on any task or thread, and no others."""
    is_skippable: bool = False
    """Whether these options stand for `SkippableOptions`."""
    owners: frozenset[int] = frozenset()
    """The ids of the caller's database sessions and connections, as in `AttemptOptions`."""

    def __post_init__(self) -> None:
        """Skip the checks, which ran when the lock was created."""


def add_transaction(
    options: LockOptions, owners: Iterable[int], kept_holds: Iterable[ClientHold] = ()
) -> BorrowingOptions:
    """Return `options` for an acquire in the transaction of `owners`."""
    values = option_values(options)
    values += [tuple(kept_holds), type(options) is SkippableOptions, frozenset(owners)]
    return BorrowingOptions(*values)


def list_owners(options: LockOptions) -> frozenset[int]:
    """Return the ids of the database sessions and connections of a call, as far as its options tell them."""
    return options.owners if isinstance(options, AttemptOptions | BorrowingOptions) else frozenset()


_OPTION_NAMES: Final = tuple(each.name for each in fields(LockOptions))
_DURATIONS: Final = ("wait", "ttl", "max_hold", "progress_within", "delay")
_CALLBACKS: Final = ("on_at_risk", "on_lost")
_MUTEX_HINT: Final = "holdfast.contrib.mutex.Mutex has the interface of threading.Lock"
_OPTION_HINTS: Final = {
    "timeout": "max_hold for how long it may be held, wait for how long to wait for it",
    "blocking": f"wait=0 not to wait for it. {_MUTEX_HINT}",
    "blocking_timeout": "wait for how long to wait for it",
}
"""The equivalents to suggest for option names of redis-py and `threading` locks."""


def lock_options(
    keywords: LockKeywords,
    run: CallbackWrapper | None = None,
) -> LockOptions:
    """Build validated lock options from keywords, wrapping each callback with `run`.

    Raises `ValueError` for an invalid value, and `TypeError` for an unknown option or a wrong type.
    """
    if not keywords:
        return DEFAULTS
    wait: Any = keywords.get("wait")
    if len(keywords) == 1 and type(wait) in (int, float) and wait < WAIT_CACHED_MAX:
        return _wait_only_options(wait)  # the most common case
    given: dict[str, Any] = {**keywords}
    if run is not None:
        for name in _CALLBACKS:
            if given.get(name) is not None:
                given[name] = run(given[name])
    try:
        return LockOptions(**given)
    except TypeError:
        unknown = next((name for name in given if name not in _OPTION_NAMES), None)
        if unknown is None:
            raise
        hint = f". Write {_OPTION_HINTS[unknown]}" if unknown in _OPTION_HINTS else ""
        raise TypeError(
            f"a lock has no option {unknown!r}; its options are {', '.join(_OPTION_NAMES)}{hint}"
        ) from None


def shared_keywords(keywords: HoldKeywords) -> LockKeywords:
    """Return the lock options of `shared`. Raise `TypeError` for a `mode` or a `limit` that it would ignore."""
    return _fix_mode_and_limit("shared", keywords, "shared", None)


def semaphore_keywords(keywords: HoldKeywords, limit: int | None) -> LockKeywords:
    """Return the lock options of `semaphore`. Raise `TypeError` if it has no limit, or another `mode`."""
    if limit is None:
        raise TypeError(
            "a semaphore needs a limit, not None, with which it would admit everybody; pass the number of permits, "
            "or use shared(key) for any number of holders"
        )
    return _fix_mode_and_limit("semaphore", keywords, "shared", limit)


def campaign_keywords(keywords: HoldKeywords) -> LockKeywords:
    """Return the lock options of `campaign`. Raise `TypeError` for a `mode` that would elect several leaders."""
    return {"wait": None, **_fix_mode_and_limit("campaign", keywords, "exclusive", None)}


def _fix_mode_and_limit(
    call: str, keywords: HoldKeywords, mode: Mode, limit: int | None
) -> LockKeywords:
    given: Mapping[str, object] = keywords
    for name, fixed in (("mode", mode), ("limit", limit)):
        if given.get(name, fixed) != fixed:
            raise TypeError(
                f"{call} takes no {name}={given[name]!r}; use lock(key) for one holder, semaphore(key, limit) for a "
                "limited number, or shared(key) for any number"
            )
    return {**keywords, "mode": mode, "limit": limit}


def option_values(options: LockOptions) -> list[Any]:
    """Return the field values of `options` in order, to pass to the constructor of a `LockOptions` subclass."""
    return [getattr(options, name) for name in _OPTION_NAMES]


def override_wait(options: LockOptions, wait: Duration | Inherited | None) -> LockOptions:
    """Return the options for one acquire with its own `wait`. Raise `ValueError` if that is invalid."""
    if wait is Inherited.FROM_LOCK:
        return options
    given: Any = wait  # `__post_init__` converts it to seconds
    if isinstance(given, bool):
        raise ValueError(  # noqa: TRY004 - like every other invalid wait
            f"wait must be a number of seconds, 0 or more, or None for no limit; not {given}. {_MUTEX_HINT}"
        )
    return replace(options, wait=given)


def refuse_acquire_arguments(arguments: tuple[object, ...], keywords: dict[str, Any]) -> NoReturn:
    """Raise `TypeError` for the arguments of a lock's `acquire` beyond `wait`, which usually are those of `threading.Lock`."""
    given = ", ".join([*map(repr, arguments), *(f"{name}=" for name in keywords)])
    raise TypeError(
        f"acquire takes only wait, and raises NotAcquired instead of returning False; it also got {given}. {_MUTEX_HINT}"
    )


def manual_lock_options(
    wait: Duration | None, max_hold: Duration | None, transaction: object
) -> LockOptions:
    """Build validated lock options from the arguments of `acquire_lock`."""
    if transaction is not None:
        if transaction is not False:
            raise TypeError("acquire_lock takes only transaction=False; to name one, use lock()")
        return lock_options({"wait": wait, "max_hold": max_hold, "transaction": False})
    if wait == 0.0 and max_hold is None:
        return DEFAULTS
    return lock_options(
        {"wait": wait} if max_hold is None else {"wait": wait, "max_hold": max_hold}
    )


@functools.lru_cache(maxsize=WAIT_OPTIONS_CACHE_SIZE)
def _wait_only_options(wait: float) -> LockOptions:
    return LockOptions(wait=wait)


def document_lock_options[C: Callable[..., object]](call: C) -> C:
    """Decorate a method so that `help()` and `inspect.signature` list every lock option instead of `**keywords`."""
    signature = inspect.signature(call)
    own = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
    options = [
        each.replace(kind=each.KEYWORD_ONLY, annotation="Duration | None")
        if each.name in _DURATIONS
        else each.replace(kind=each.KEYWORD_ONLY)
        for each in inspect.signature(LockOptions).parameters.values()
    ]
    documented: Any = call
    documented.__signature__ = signature.replace(parameters=[*own, *options])
    if call.__doc__ and LockOptions.__doc__:  # `python -OO` removes them
        descriptions = split_paragraphs(LockOptions.__doc__)[1:]
        documented.__doc__ = join_paragraphs([*split_paragraphs(call.__doc__), *descriptions])
    return call


def build_hooks(
    on_at_risk: Callable[[Grant, float], object] | None, on_lost: Callable[[Grant], object] | None
) -> Hooks:
    """Bundle the optional `on_at_risk` and `on_lost` callbacks of a client or a lock."""
    if on_at_risk is None and on_lost is None:
        return NO_HOOKS
    return Hooks(
        on_at_risk=() if on_at_risk is None else (on_at_risk,),
        on_lost=() if on_lost is None else (on_lost,),
    )


def check_ttl(ttl: float) -> None:
    """Raise `ValueError` unless the TTL is a positive number of seconds within the protocol's maximum."""
    if not (is_number(ttl) and 0 < ttl * MS_PER_SECOND <= wire.TTL_MS_MAX):
        raise ValueError(
            f"ttl must be a positive number of seconds up to {wire.TTL_MS_MAX // 1000}, not {ttl!r}"
        )


def check_wait(wait: float | None) -> None:
    """Raise `ValueError` unless `wait` is None or a non-negative number of seconds."""
    if wait is not None and not (is_number(wait) and wait >= 0):
        raise ValueError(
            f"wait must be a number of seconds, 0 or more, or None for no limit; not {wait!r}"
        )


def check_time_limit(name: str, seconds: float | None) -> None:
    """Raise `ValueError` unless a time limit is None or a positive, finite number of seconds."""
    if seconds is not None and not (is_number(seconds) and seconds > 0 and math.isfinite(seconds)):
        raise ValueError(f"{name} must be a positive number of seconds, or None; not {seconds!r}")


def is_number(value: object) -> bool:
    """Return whether a value is numeric. True is excluded, because `wait=True` would silently mean one second."""
    return hasattr(value, "__float__") and value is not True


def _check_mode(mode: Mode, limit: int | None) -> None:
    if mode not in ("exclusive", "shared"):
        raise ValueError(f"mode must be 'exclusive' or 'shared', not {mode!r}")
    if limit is None:
        return
    if mode != "shared":
        raise ValueError("limit requires mode='shared'; an exclusive lock has only one holder")
    try:
        is_in_range = 1 <= limit <= wire.LIMIT_MAX
    except TypeError:
        raise TypeError(f"limit must be a whole number, not {limit!r}: write int(limit)") from None
    if isinstance(limit, bool) or not is_in_range:
        raise ValueError(f"limit must be between 1 and {wire.LIMIT_MAX}, not {limit!r}")


def _check_on_unclean_option(on_unclean: OnUnclean, delay: float | None) -> None:
    if on_unclean not in ("grant", "delay", "refuse"):
        raise ValueError(f"on_unclean must be 'grant', 'delay' or 'refuse', not {on_unclean!r}")
    if (delay is not None) != (on_unclean == "delay"):
        raise ValueError("delay and on_unclean='delay' must be set together")
    if delay is not None and not hasattr(delay, "__float__"):
        raise TypeError(f"delay must be a number of seconds, not {delay!r}: write float(delay)")
    if delay is not None and not (1 <= delay * MS_PER_SECOND <= wire.DELAY_MS_MAX):
        raise ValueError(
            f"delay must be 0.001 to {wire.DELAY_MS_MAX // 1000} seconds, not {delay!r}"
        )


DEFAULTS: Final = LockOptions()
"""The default lock options, used when no keyword is given."""
