"""The options of a lock: the one place where they are written down, for `lock` of the asynchronous and of the blocking client.

To add an option:
1. Add it to `LockKeywords` (its type, for type checkers) and to `LockOptions` (its default and its meaning).
2. Check it in `LockOptions.__post_init__`. If the cluster has to know it, send it in `LockOptions.body`.

`lock`, `locked`, `shared`, `semaphore` and `campaign` of both clients take it from then on, and `help()` shows it.

Rule: values only. A wrong argument raises `ValueError` before anything is sent. What only the cluster can judge, such as the
length of a key, is left to the cluster.
"""

from __future__ import annotations

import functools
import inspect
import math
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypedDict, TypeVar

from holdfast import wire
from holdfast.grant import NO_HOOKS, Hooks
from holdfast.protocol import bodies
from holdfast.results.locks import MS_PER_SECOND
from holdfast.runtime.contexts import check_note
from holdfast.runtime.values import value

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.grant import Grant

Mode: TypeAlias = Literal["exclusive", "shared"]
OnUnclean: TypeAlias = Literal["grant", "delay", "refuse"]

C = TypeVar("C", bound="Callable[..., object]")

WAITS_KNOWN_MAX: Final = 64
"""A program has a few; one that counts down makes its options anew each time."""


class HoldKeywords(TypedDict, total=False):
    """The options of `shared`, `semaphore` and `campaign`: all but those that say how many may hold the lock."""

    wait: float | None
    ttl: float | None
    max_hold: float | None
    progress_within: float | None
    context: str | None
    reentrant: bool
    on_unclean: OnUnclean
    delay: float | None
    require_clean: bool
    unclean_on_error: bool
    on_at_risk: Callable[[Grant, float], object] | None
    on_lost: Callable[[Grant], object] | None


class LockKeywords(HoldKeywords, total=False):
    """The options of `lock` and `locked`."""

    mode: Mode
    limit: int | None


@value
class LockOptions:
    """The options of one lock, checked, with their defaults. Raises `ValueError`. The text below is shown by `help(client.lock)`.

    `wait`: seconds to wait in the queue; 0: do not wait; None: as long as it takes.
    `ttl`: seconds; the lock gets a session of its own with this TTL.
    `max_hold`: seconds after which the lock is lost, even if it could be renewed. The lock gets a session of its own.
    `progress_within`: the same, counted from the last `grant.progress()`.
    `context`: a short note for people who inspect the cluster. The name of the task is added to it.
    `reentrant`: if this task (thread) already holds the keys, enter once more under the same grant.
    `mode`, `limit`: see `shared` and `semaphore`.
    `on_unclean`: what happens to the keys if this hold expires or is forced: `grant` them to the next waiter, `delay` that for
    `delay` seconds, or `refuse` every request until an operator resolves it.
    `require_clean`: do not acquire if the last hold expired or was forced.
    `on_at_risk(grant, seconds_left)`, `on_lost(grant)`: callbacks as of the client, for this lock only.
    `unclean_on_error`: count leaving the block with an exception as an unclean end, for `on_unclean` and `require_clean`.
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

    def __post_init__(self) -> None:
        if self.ttl is not None:
            check_ttl(self.ttl)
        check_wait(self.wait)
        check_bound("max_hold", self.max_hold)
        check_bound("progress_within", self.progress_within)
        check_note(self.context)
        _check_mode(self.mode, self.limit)
        _check_unclean(self.on_unclean, self.delay)

    def body(self) -> dict[str, Any]:
        """The fields of the request to the cluster. An option that was not given is not sent."""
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
        """Infinity for "as long as it takes"."""
        return math.inf if self.wait is None else self.wait

    @property
    def hooks(self) -> Hooks:
        """The callbacks of this lock."""
        return hooks_of(self.on_at_risk, self.on_lost)

    @property
    def is_bounded(self) -> bool:
        """Whether the hold may end although its session could be renewed."""
        return self.max_hold is not None or self.progress_within is not None

    def session_ttl(self, usual: float) -> float | None:
        """The TTL of a separate session for this lock; None: the lock uses the client's session. A bounded hold needs a separate
        one, because only its renewal has to stop."""
        if self.ttl is not None:
            return self.ttl
        return usual if self.is_bounded else None


@value
class AttemptOptions(LockOptions):
    """The options of one call of a `once` function."""

    recover: bool = False
    digest: str = ""

    def __post_init__(self) -> None:
        """Skip the checks, which ran when the function was decorated."""

    def body(self) -> dict[str, Any]:
        """Return the fields of the request."""
        body = LockOptions.body(self)
        body["attempt"] = bodies.AttemptBody(self.digest, self.recover)
        return body


_NAMES: Final = tuple(each.name for each in fields(LockOptions))
_CALLBACKS: Final = ("on_at_risk", "on_lost")
_INSTEAD: Final = {
    "timeout": "max_hold for how long it may be held, wait for how long to wait for it",
    "blocking": "wait=0 not to wait for it",
    "blocking_timeout": "wait for how long to wait for it",
}
"""For those who know the locks of redis-py and of Python: what their options are called here."""


def lock_options(
    keywords: LockKeywords,
    run: Callable[[Callable[..., object]], Callable[..., object]] | None = None,
) -> LockOptions:
    """Checked options. `run`: wraps each callback. Raises `ValueError`, and `TypeError` for an option that does not exist."""
    if not keywords:
        return DEFAULTS
    wait = keywords.get("wait")
    if len(keywords) == 1 and type(wait) in (int, float):
        return _waiting(wait)  # what most locks are told
    given: dict[str, Any] = {**keywords}
    if run is not None:
        for name in _CALLBACKS:
            if given.get(name) is not None:
                given[name] = run(given[name])
    try:
        return LockOptions(**given)
    except TypeError:
        unknown = next((name for name in given if name not in _NAMES), None)
        if unknown is None:
            raise
        instead = f". Write {_INSTEAD[unknown]}" if unknown in _INSTEAD else ""
        raise TypeError(
            f"a lock has no option {unknown!r}; its options are {', '.join(_NAMES)}{instead}"
        ) from None


@functools.lru_cache(maxsize=WAITS_KNOWN_MAX)
def _waiting(wait: float) -> LockOptions:
    return LockOptions(wait=wait)


def shows_options(call: C) -> C:
    """A decorator for a method with `**keywords: Unpack[LockKeywords]`: `help()` and `inspect.signature` show every option."""
    signature = inspect.signature(call)
    own = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
    options = [
        each.replace(kind=each.KEYWORD_ONLY)
        for each in inspect.signature(LockOptions).parameters.values()
    ]
    shown: Any = call
    shown.__signature__ = signature.replace(parameters=[*own, *options])
    options_text = (LockOptions.__doc__ or "").partition("\n\n")[2]
    shown.__doc__ = f"{call.__doc__}\n\n{options_text}"
    return call


def hooks_of(
    on_at_risk: Callable[[Grant, float], object] | None, on_lost: Callable[[Grant], object] | None
) -> Hooks:
    """The callbacks of a client, or of a lock."""
    if on_at_risk is None and on_lost is None:
        return NO_HOOKS
    return Hooks(
        on_at_risk=() if on_at_risk is None else (on_at_risk,),
        on_lost=() if on_lost is None else (on_lost,),
    )


def check_ttl(ttl: float) -> None:
    """Raises `ValueError` for a TTL that no cluster takes."""
    if not (is_number(ttl) and 0 < ttl * MS_PER_SECOND <= wire.TTL_MS_MAX):
        raise ValueError(f"ttl is a number of seconds up to {wire.TTL_MS_MAX // 1000}, not {ttl!r}")


def check_wait(wait: float | None) -> None:
    """Raises `ValueError`."""
    if wait is not None and not (is_number(wait) and wait >= 0):
        raise ValueError(
            f"wait is a number of seconds, 0 (not at all) or more, or None (as long as it takes); not {wait!r}"
        )


def check_bound(name: str, seconds: float | None) -> None:
    """Raises `ValueError` for a bound that is not a positive, finite number of seconds."""
    if seconds is not None and not (is_number(seconds) and seconds > 0 and math.isfinite(seconds)):
        raise ValueError(f"{name} is a positive number of seconds, or None; not {seconds!r}")


def is_number(value: object) -> bool:
    """Whether `value` is a number of seconds. True is refused: `wait=True` would mean one second, which nobody intends."""
    return hasattr(value, "__float__") and value is not True


def _check_mode(mode: Mode, limit: int | None) -> None:
    if mode not in ("exclusive", "shared"):
        raise ValueError(f"mode is 'exclusive' or 'shared', not {mode!r}")
    if limit is None:
        return
    if mode != "shared":
        raise ValueError("a limit of holders is for mode='shared': an exclusive lock has one")
    if isinstance(limit, bool) or not (1 <= limit <= wire.LIMIT_MAX):
        raise ValueError(f"limit is between 1 and {wire.LIMIT_MAX}, not {limit!r}")


def _check_unclean(on_unclean: OnUnclean, delay: float | None) -> None:
    if on_unclean not in ("grant", "delay", "refuse"):
        raise ValueError(f"on_unclean is 'grant', 'delay' or 'refuse', not {on_unclean!r}")
    if (delay is not None) != (on_unclean == "delay"):
        raise ValueError("delay belongs to on_unclean='delay', and that needs a delay")
    if delay is not None and not (1 <= delay * MS_PER_SECOND <= wire.DELAY_MS_MAX):
        raise ValueError(f"delay is 0.001 to {wire.DELAY_MS_MAX // 1000} seconds, not {delay!r}")


DEFAULTS: Final = LockOptions()
"""The options of `client.lock(key)`."""
