"""The record of what a handler's functions did in one fault scenario, from which `remedies.py` tells the cause of a finding.

No verdict depends on this record.
"""

from __future__ import annotations

import inspect
import re
import uuid
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.once.answers import NOT_DONE
from holdfast.payments.outcomes import Processing, Unknown
from holdfast.protocol.idempotency import derive_attempt_key
from holdfast.testing.checker.interception import BODY, BOOK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.testing.checker.delivery import Fault, Point

_FIELD_DEPTH_MAX: Final = 5
"""How deep an idempotency key may lie in a call. `post(**{"options": {"headers": {"Idempotency-Key": key}}})` needs four."""

_PARTS_MAX: Final = 100
"""How many items of one container are read. An argument may lead to a whole catalogue, and every scenario reads it again."""

_VALUES_MAX: Final = 500
"""How many values of one call are read, the outermost first."""

_OTHER_KEY_NAME: Final = re.compile(r"(^(kwargs\.)?key|request.?(id|key))$", re.IGNORECASE)
"""Matches `key` only as a whole argument, because `X-API-Key` and `credentials.key` are no idempotency keys."""


@dataclass(eq=False)
class Run:
    """One run of the handler, its lookup or `book`."""

    name: str
    lock_key: str
    outcome: object
    """The argument of `book`. None for the other functions."""
    bookings_before: list[object]
    bookings_after: list[object]
    follows_payment: bool
    """Whether the provider had the money when the run began."""
    fault: Fault | None = None
    """The fault in one of the run's calls, unless the run has repeated that call with success."""
    has_returned: bool = False
    result: object = None

    def has_booked(self) -> bool:
        """Return whether the run has changed the bookings."""
        return self.bookings_before != self.bookings_after

    def has_swallowed_error(self) -> bool:
        """Return whether the run has caught an injected error, and has then claimed to know the outcome."""
        admits_doubt = isinstance(self.result, Processing | Unknown)
        return self.fault is not None and self.has_returned and not admits_doubt

    def has_missed_payment(self) -> bool:
        """Return whether this is a lookup that has found nothing, although the provider had the money."""
        if self.name in (BODY, BOOK) or not self.has_returned:
            return False
        return self.follows_payment and (self.result is None or self.result is NOT_DONE)


class Request(NamedTuple):
    """A call of the provider by the handler, with the text and numbers of its arguments as `fields`."""

    run: Run
    method: str
    fields: dict[str, str]

    def find_idempotency_key(self) -> str | None:
        """Return the field that is named like an idempotency key or contains the grant's key, or None."""
        granted = derive_attempt_key(self.run.lock_key, None)
        fields = self.fields.items()
        candidates = [value for name, value in fields if "idem" in name.lower()]
        candidates += [value for _, value in fields if granted in value]
        candidates += [value for name, value in fields if _OTHER_KEY_NAME.search(name)]
        return next(iter(candidates), None)


@dataclass
class Evidence:
    """The runs of the user's functions and the handler's requests in one scenario, in order."""

    runs: list[Run] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    paying_method: str | None = None
    """The provider's method that has moved money. None if money has moved only between calls."""
    has_expired: bool = False
    """Whether the key's record has expired."""

    def note_start(self, run: Run) -> None:
        """Record that `run` begins."""
        self.runs.append(run)

    def note_fault(self, fault: Fault) -> None:
        """Record `fault`, if it hits a call inside the current run."""
        if fault.point.inside is not None:
            self.runs[-1].fault = fault

    def note_call(self, point: Point, bookings: list[object], *, has_charged: bool) -> None:
        """Record the user's bookings after the call at `point`, and whether that call moved money."""
        run = self.runs[-1]
        run.bookings_after = bookings
        if run.fault is not None and run.fault.point.name == point.name:
            run.fault = None
        if has_charged:
            self.paying_method = point.name

    def note_request(
        self,
        point: Point,
        function: Callable[..., object],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        """Record that the handler has sent a request. Its fields are copied, because a retry may change them in place."""
        try:
            arguments = inspect.signature(function).bind(*args, **kwargs).arguments
        except TypeError, ValueError:  # the call is wrong, or the function has no signature
            arguments = {"args": args, **kwargs}
        arguments.pop("self", None)
        self.requests.append(Request(self.runs[-1], point.name, dict(_list_fields(arguments))))

    def note_return(self, result: object) -> None:
        """Record that the current run has returned `result`."""
        self.runs[-1].has_returned = True
        self.runs[-1].result = result

    def find_repeated_request(self) -> tuple[Request, Request] | None:
        """Return the first and the last request of the method that pays, or None if the handler has not repeated a request."""
        for last in reversed(self.requests):
            first = next(each for each in self.requests if each.method == last.method)
            if first is not last and self.paying_method in (None, last.method):
                return first, last
        return None

    def has_repeated_booking(self) -> bool:
        """Return whether a run has added to what an earlier run had booked for the same outcome."""
        booked: dict[type, list[object]] = {}
        for run in filter(Run.has_booked, self.runs):
            earlier = booked.setdefault(type(run.outcome), run.bookings_after)
            if earlier != run.bookings_after:  # they are equal if the earlier run was rolled back
                return True
        return False

    def has_interrupted_booking(self) -> bool:
        """Return whether a fault has hit a statement or a call of the books."""
        return any(run.fault and run.fault.point.role != "provider" for run in self.runs)

    def list_booked_kinds(self) -> list[type]:
        """Return the types of the outcomes that `book` has got."""
        return [type(run.outcome) for run in self.runs if run.name == BOOK]


def _list_fields(arguments: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Yield the dotted name and the text of the strings, numbers and UUIDs in a call's arguments."""
    unread: deque[tuple[tuple[str, ...], object]] = deque([((), arguments)])
    for _ in range(_VALUES_MAX):
        if not unread:
            return
        path, value = unread.popleft()
        try:
            # `isinstance` would evaluate a lazy object.
            if issubclass(type(value), str | bytes | int | float | uuid.UUID):
                yield ".".join(path), _to_text(value)
            elif len(path) < _FIELD_DEPTH_MAX:
                for name, part in islice(_list_parts(value), _PARTS_MAX):
                    unread.append(((*path, _to_text(name)), part))
        except Exception as error:  # noqa: BLE001 - the handler has not made this read, so it must not get the error
            yield ".".join(path), f"<unreadable: {type(error).__name__}>"


def _to_text(value: Any) -> str:
    """Return `value` as text. Bytes are decoded, because `str` warns about them under `python -b`."""
    if issubclass(type(value), bytes):
        return str(value, errors="backslashreplace")
    return str(value)


def _list_parts(value: Any) -> Iterator[tuple[object, object]]:
    """Yield the items of a container, or the stored public attributes of another object. No property runs."""
    kind = type(value)
    if issubclass(kind, Mapping):
        yield from value.items()
    elif issubclass(kind, list | tuple):
        yield from enumerate(value)
    else:
        attributes = dict(getattr(value, "__dict__", ()))
        for name in getattr(kind, "__match_args__", ()):  # a dataclass or struct with slots
            if inspect.ismemberdescriptor(getattr(kind, name, None)):
                attributes[name] = getattr(value, name, None)
        yield from ((name, part) for name, part in attributes.items() if not name.startswith("_"))
