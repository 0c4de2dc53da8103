"""Injects one fault, either an exception or a simulated kill, into one run of the handler under test.

A kill first ends the worker's session, as an expired lease does. It then unwinds the handler with a `BaseException`, which frees
the handler's mutexes and rolls back its transactions. Every intercepted call after the kill raises instead of taking effect.
"""

from __future__ import annotations

import contextlib
import inspect
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol

from holdfast.testing.checker.databases import use_profile

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

type Role = Literal["provider", "books", "ledger", "database", "handler"]

OUTAGE_CALLS_MAX: Final = 10
"""The number of provider calls that an outage fails: more than a usual retry loop makes, but finite for an unlimited loop."""


class Killed(BaseException):
    """The exception that unwinds a handler to simulate the death of its process."""


class Point(NamedTuple):
    """A call at which a fault can be injected: a call to a fake, to a database, or to one of the handler's own functions."""

    role: Role
    name: str
    inside: str | None
    """The function of the handler that makes the call."""
    number: int
    error_class: type[Exception] | None = None
    """The error with which a database fails."""

    def __str__(self) -> str:
        repeat = f" (call {self.number})" if self.number > 1 else ""
        return self.name + repeat + (f" in {self.inside}" if self.inside else "")


class Fault(NamedTuple):
    """A fault to inject at the call `point`: raise `error`, or kill the worker if `error` is None."""

    point: Point
    when: Literal["before", "after", "late"]
    error: Exception | None = None
    outage: Exception | None = None
    """The error of the provider's further calls in the same run, which then have no effect."""

    def __str__(self) -> str:
        if self.error is None:
            edge = " starts" if self.when == "before" else " ends"
            is_function = self.point.role == "handler"
            return f"The worker is killed {self.when} {self.point}{edge if is_function else ''}."
        text = {
            "before": "before it has any effect",
            "after": "after it has taken effect",
            "late": "while its request is still on the way",
        }
        further = f" Further calls raise {type(self.outage).__name__}." if self.outage else ""
        return f"{self.point} raises {type(self.error).__name__} {text[self.when]}.{further}"


class Observer(Protocol):
    """The receiver of the events of one handler run. `Story` implements this protocol."""

    def note_fault(self, fault: Fault, request: Callable[[], Any] | None) -> None:
        """Record that `fault` is being injected, either instead of the intercepted call `request` or after that call."""

    def note_effects(self, point: Point | None, *, reads_books: bool) -> None:
        """Record how the call at `point` changed charges and bookings. If `point` is None, record changes between calls."""

    def note_start(self, name: str, outcome: object) -> None:
        """Record that the handler's function `name` begins. `outcome` is the argument of `book`."""

    async def note_return(self, point: Point, result: object) -> None:
        """Record that the handler's function at `point` has returned `result`."""


@dataclass
class Delivery:
    """One run of the handler under test, which records the calls that the handler makes and injects `fault`."""

    fault: Fault | None
    observer: Observer
    end_session: Callable[[], object] = lambda: None
    points: list[Point] = field(default_factory=list)
    requests: list[tuple[Any, ...]] = field(default_factory=list)
    """The function, arguments and keywords of each call of the provider."""
    replies: list[object] = field(default_factory=list)
    callback: str | None = None
    """The name of the handler's function that is running."""
    failed_callback: str | None = None
    open_calls: int = 0
    is_dead: bool = False
    has_injected: bool = False
    calls_after_fault: int = 0
    """The calls of the provider that have followed the fault, such as retries."""

    async def run_callback(self, name: str, call: Callable[[], Awaitable[Any]]) -> Any:
        """Run the handler's function `name` through `call`. After a simulated kill, discard its result or exception."""
        point = self._enter("handler", name, None)
        self.callback = name
        try:
            result = await call()
        except Exception:
            self.failed_callback = name
            raise
        finally:
            self.callback = None
            self._leave(point)
        await self.observer.note_return(point, result)
        return result

    def make_call(self, role: Role, name: str, request: Callable[[], Any]) -> Any:
        """Run `request`, a call to a fake, and inject any planned fault before the call starts or after it completes."""
        point, result = self._enter(role, name, request), None
        try:
            # The statements of other books may fail one by one, but a call of the ledger is atomic.
            with self._open_call() if role == "books" else self.unwatched():
                result = request()
        finally:
            if not inspect.iscoroutine(result):
                self._leave(point)
        return (
            self._await_call(point, result) if inspect.iscoroutine(result) else self._keep(result)
        )

    def begin_statement(self, name: str, error_class: type[Exception]) -> None:
        """Raise any fault planned for this SQL statement. Do not read the bookings, as the database connection is busy."""
        # A dead worker still rolls back, and an asynchronous provider may have a database of its own.
        is_in_provider = self.open_calls and self.points[-1].role == "provider"
        if not (self.is_dead or is_in_provider):
            self._inject(self._add_point("database", name, error_class), None, "before")

    @contextlib.contextmanager
    def unwatched(self) -> Iterator[None]:
        """Turn off call interception and fault injection inside the `with` block. The block must not suspend."""
        with self._open_call(), use_profile(None):
            yield

    @contextlib.contextmanager
    def _open_call(self) -> Iterator[None]:
        self.open_calls += 1
        try:
            yield
        finally:
            self.open_calls -= 1

    async def _await_call(self, point: Point, result: Awaitable[Any]) -> Any:
        try:
            with self._open_call():
                return self._keep(await result)
        finally:
            self._leave(point)

    def _keep(self, reply: object) -> object:
        self.replies.append(reply)
        return reply

    def _add_point(
        self, role: Role, name: str, error_class: type[Exception] | None = None
    ) -> Point:
        earlier = sum(each[:3] == (role, name, self.callback) for each in self.points)
        self.points.append(point := Point(role, name, self.callback, earlier + 1, error_class))
        return point

    def _enter(self, role: Role, name: str, request: Callable[[], Any] | None) -> Point:
        point = self._add_point(role, name)
        with self.unwatched():
            self.observer.note_effects(None, reads_books=self._needs_books(point))
        if self.fault is not None and self.has_injected and role == "provider":
            self.calls_after_fault += 1
            if self.fault.outage is not None and self.calls_after_fault <= OUTAGE_CALLS_MAX:
                raise _copy_error(self.fault.outage)
        self._inject(point, request, "before", "late")
        return point

    def _leave(self, point: Point) -> None:
        """Record the effects of the finished call at `point`, and raise any fault that is planned after that call."""
        reads_books = point.role == "handler" or self._needs_books(point)
        with self.unwatched():
            self.observer.note_effects(point, reads_books=reads_books)
        self._inject(point, None, "after")

    def _needs_books(self, point: Point) -> bool:
        """Return whether to read the user's bookings around the call at `point`. Reading them at every call is too slow."""
        is_faulty = self.fault is not None and self.fault.point == point
        return is_faulty or (point.role == "provider" and point.inside != "find")

    def _inject(self, point: Point, request: Callable[[], Any] | None, *moments: str) -> None:
        fault = self.fault
        if fault is not None and fault.point == point and fault.when in moments:
            self.has_injected = True
            self.observer.note_fault(fault, request)
            if fault.error is not None:
                raise _copy_error(fault.error)
            self.is_dead = True
            self.end_session()
        if self.is_dead:
            raise Killed


def _copy_error(error: Exception) -> Exception:
    """Return a copy of `error` without its traceback. `copy.copy` could fail, because it calls the error's constructor."""
    twin = type(error).__new__(type(error))
    twin.args = error.args
    vars(twin).update(vars(error))
    return twin
