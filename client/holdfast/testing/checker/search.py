"""`check_handler`, and its search through fault scenarios (stories) for the shortest one that the handler fails.

The first scenario has no fault, and discovers the calls that the handler makes. Each possible fault at each call then gets a
scenario. Many scenarios end in the same state, so only one per state is extended with further steps and a second fault.

`check_handler` states the main rules that a handler must keep. These are their details:

* Any number of consecutive `later` functions may run between two lookups, so `book` may get `Reversed` without `Paid`.
* After a change at the provider or a loss of Holdfast's records, the books may differ from the charges until the next lookup. If
  the records are lost before a booked refund is sent, they may differ until the handler is called again.
* If a payment gets an outcome when nothing fails, a fault must not leave it processing for ever. An example is a kill between the
  request that creates a payment and the request that captures it.
* `find` must return the same kind of outcome as the handler, and the same reference, until the provider changes the payment. The
  check also calls the handler and `find` with invented ids.
* A handler with a lookup must not move money again after its record has expired or was lost in a restore. Any other handler is
  refused with `RecordsLost` after a restore, which is no finding.
* After an expiry, a handler with `verify=False` and a `recover` that returns `NOT_DONE` is reported if it moves money again,
  because `verify=True` would prevent that. A handler without `recover` is not tried then.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.once.answers import NotDone
from holdfast.payments.outcomes import Unknown
from holdfast.testing.checker.awaiting import resolve, run_blocking
from holdfast.testing.checker.delivery import Fault
from holdfast.testing.checker.findings import UnsafeHandler
from holdfast.testing.checker.handler import Handler
from holdfast.testing.checker.interception import BODY
from holdfast.testing.checker.neighbours import check_neighbours
from holdfast.testing.checker.shop import Shop
from holdfast.testing.checker.story import DAYS, HOURS, MONTH, SOON, ImpossibleStory, Move, Story
from holdfast.testing.checker.watching import (
    Watcher,
    find_errors,
    find_sdks,
    warn_of_undiscovered_errors,
)
from holdfast.testing.checker.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator, Sequence

    from holdfast.testing.checker.delivery import Point, Role
    from holdfast.testing.checker.worker import Action

_ACTIONS: Final[tuple[Action, ...]] = ("call", "settle", "reconcile")


def check_handler(
    handler: Callable[..., object],
    call: Callable[[Callable[..., Any]], object],
    *,
    provider: object,
    reset: Callable[[], object],
    charges: Callable[[], Sequence[object]],
    bookings: Callable[[], Sequence[object]],
    books: object = None,
    later: Callable[[], object] | Sequence[Callable[[], object]] = (),
    pays: bool = True,
    errors: Sequence[Exception] = (),
) -> None:
    """Test a `payment` or `once` handler with crashes, timeouts, late requests, duplicates, and expired or lost records.

    The check kills the worker before and after each of your functions and each call to `provider` or `books`. A duplicate, `settle`
    or `reconcile` then continues the payment after simulated minutes, hours or days. These rules must hold:

    * Money moves at most once, and is booked at most once. It has moved after a success, and has not after a decline.
    * The books equal the charges whenever Holdfast reports the payment as finished.
    * Once the faults stop, a handler with `find` or `recover` books every successful charge, unless its key needs a person.
    * `find` finds a payment that is processing or 31 days old, agrees with the handler, and returns no other order's payment.

    One check covers one behaviour of the fake provider, and sees only the effects that `charges` and `bookings` return:

        check_handler(
            collect, lambda handler: handler(order), provider=fake, reset=reset,
            charges=lambda: [each.amount for each in fake.paid], bookings=lambda: list(books.values()),
        )

    The handler runs on a simulated cluster, without the decorators above its own. Its client contacts no server meanwhile. Do not
    await the check: inside a running event loop, an `async def` handler and the functions below run on another thread and loop.

    Args:
        handler: The decorated function or bound method.
        call: Calls its argument as a delivery would call the handler. It runs for each delivery, so it may vary a message id.
        provider: The object or module through which the handler calls the fake; for an HTTP mock, the SDK's client. Its public
            methods are made to fail, and those of its attributes.
        reset: Empties the fake, with its idempotency keys, and the books. It runs before each fault scenario. A new
            `Ledger("sqlite://")` is in memory, and much faster than a file.
        charges: Returns one entry, such as the amount, for each payment whose money the fake has now. A payment that is declined,
            processing or reversed has none.
        bookings: Returns an equal entry for each payment that the books count as paid now. For a refund handler, both
            functions list refunds, and one that is booked before its request may appear here first.
        books: The object through which the handler books, such as a repository. Its methods are made to fail too, and its
            `rollback` is called after a kill. Statements of `sqlite3` and blocking psycopg fail even without it, also through
            Django or SQLAlchemy.
        later: What the fake does after some days: it decides or reverses a payment, or forgets its idempotency keys. Each function
            of a list runs once in a scenario, in order, and only after the handler has called the provider. Several may run
            between two lookups.
        pays: False if no money ever moves, because the fake declines this call.
        errors: Further exceptions with which the provider reports an unknown outcome. `TimeoutError` and `ConnectionResetError`
            are always tried, and so are the classes in the provider's module or package that have such a name. If an SDK has
            no such class, a check without `errors` issues a `RuntimeWarning`.

    Raises:
        UnsafeHandler: A fault scenario breaks a safety rule. This `AssertionError` lists the steps of the shortest scenario.
        ValueError: The check would prove nothing: it sees no provider call, `reset` does not reset, or `pays` is wrong.
        TypeError: An argument is unusable.
    """
    __tracebackhide__ = True
    if not all(isinstance(each, Exception) for each in errors):
        raise TypeError(f'errors takes instances, as in [ProviderDown("503")], not {errors!r}')
    books_role: Role = (
        "ledger" if type(books).__module__.startswith("holdfast_ledger.") else "books"
    )
    with contextlib.ExitStack() as patches:
        worker = Worker(Handler(handler, call))
        patches.enter_context(worker.simulate())
        watch_provider, watch_books = (
            Watcher(patches, functools.partial(worker.interceptor.call_fake, role)).watch
            for role in ("provider", books_role)
        )

        async def reset_and_watch() -> None:
            with worker.databases.watch_reset():
                await resolve(reset())
            await worker.end_transactions(commits=True)
            watch_books(books, "books")
            watch_provider(provider, "provider")

        stages = [later] if callable(later) else list(later)
        roll_back = getattr(books, "rollback", tuple)
        shop = Shop(reset_and_watch, charges, bookings, stages, roll_back, pays)
        search = _Search(worker, shop, provider, errors)
        failure = (_run_on_new_loop if worker.handler.is_async else run_blocking)(search.run())
    if failure is None and not errors:
        warn_of_undiscovered_errors(search.sdks, search.unknown)
    if failure is not None:
        raise failure.with_traceback(None)


def _run_on_new_loop(work: Coroutine[Any, Any, Any]) -> Any:
    def run() -> Any:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            return runner.run(work)

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        is_loop_running = False
    else:
        is_loop_running = True
    if not is_loop_running:
        return run()
    with ThreadPoolExecutor(1, "check_handler") as pool:
        return pool.submit(contextvars.copy_context().run, run).result()


class _State(NamedTuple):
    """The state of the key, the fake provider and the bookings after a scenario. Scenarios with equal states are equivalent."""

    key: str | None
    charge_count: int
    charges: int
    bookings: int
    is_late: bool
    sends: frozenset[Point]
    next_answer: tuple[type, ...]
    """The type of the lookup's next answer, if there is one. It shows state that the handler keeps outside the books."""
    points: tuple[Point, ...]
    """The calls in the last move at which a fault can be injected."""

    def omit_points(self) -> _State:
        """Return this state without `points`, which tell how it was reached, and do not affect the next move."""
        return self._replace(points=())


class _Search:
    """The search through the fault scenarios of one `check_handler` call, which keeps the shortest failure so far."""

    def __init__(
        self, worker: Worker, shop: Shop, provider: object, errors: Sequence[Exception]
    ) -> None:
        self._worker, self._shop, self._provider = worker, shop, provider
        self._handler = worker.handler
        self.unknown = [TimeoutError("timed out"), ConnectionResetError("reset"), *errors]
        self.sdks: set[str] = set()
        self._refusals: list[Exception] = []
        self._outages: list[tuple[Move, ...]] = []  # for a handler that goes on after an error
        self._failure: UnsafeHandler | None = None
        # Whether a story has failed by its second move, where the continuations only begin.
        self._is_shortest = False

    async def run(self) -> UnsafeHandler | None:
        """Run the fault scenarios. Return the shortest failure among the scenarios with the fewest faults, or None if all pass."""
        # From here on, the real client is closed.
        await self._worker.store.use_client(lambda _: None)
        try:
            plain = await self._play_without_faults()
        except UnsafeHandler as failure:
            return failure
        # Only now, because an SDK may import its errors at its first call.
        unknown, self._refusals = find_errors(
            (self._provider, self._handler.function.body), self.sdks
        )
        self.unknown += unknown
        starts = await self._play_first_faults(plain)
        await self._play_outages()
        if self._is_shortest:
            return self._failure
        with_second_fault = await self._play_continuations(starts + self._list_advances())
        if self._failure is None:
            for moves in with_second_fault:
                await self._play(moves)
        await self._play_outages()
        if self._failure is not None:
            return self._failure
        self._check_lookup_is_watched()
        if self._handler.is_payment and self._handler.can_look:
            return await check_neighbours(self._worker, self._shop)
        return None

    async def _play_first_faults(self, plain: _State) -> list[tuple[Move, ...]]:
        """Run a first call with each fault. Return one scenario for each state reached, starting with the fault-free `plain`."""
        starts: dict[_State, tuple[Move, ...]] = {plain.omit_points(): (Move(),)}
        for fault in self._list_faults(plain):
            moves = (Move(fault=fault),)
            state = await self._play(moves)
            if state is not None:
                starts.setdefault(state.omit_points(), moves)
        return list(starts.values())

    def _list_advances(self) -> list[tuple[Move, ...]]:
        """Return for each function of `later` the fault-free scenario that settles the payment up to that change."""
        if not self._handler.can_look:
            return []
        advances = []
        moves = [Move()]
        for _ in self._shop.later:
            moves.append(Move("settle", DAYS))
            advances.append(tuple(moves))
        return advances

    async def _play_continuations(self, starts: list[tuple[Move, ...]]) -> list[tuple[Move, ...]]:
        """Run each of `starts` with each possible next move. Return the scenarios, not yet run, that add a fault to that move."""
        with_second_fault: list[tuple[Move, ...]] = []
        for moves in starts:
            continuations = self._list_continuations(moves[-1].fault)
            for move in (*continuations, *self._list_gaps(moves), *self._list_expiries(moves)):
                state = await self._play((*moves, move))
                if state is not None:
                    faults = self._list_second_faults(move, state)
                    with_second_fault += [(*moves, move._replace(fault=each)) for each in faults]
        return with_second_fault

    def _check_lookup_is_watched(self) -> None:
        """Raise `ValueError` if the lookup bypasses the provider, so that no scenario could make it fail."""
        # A `find` that returns `UNKNOWN` may well read only the provider's events in the user's database.
        may_be_unwatched = self._shop.has_watched_lookup or Unknown in self._shop.answer_kinds
        if self._shop.has_unwatched_lookup and not may_be_unwatched:
            raise ValueError(
                f"{self._handler.lookup_name} finds the payment without a call of provider, so it cannot be made to fail; "
                "let it call a method of the fake"
            )

    async def _play_without_faults(self) -> _State:
        """Run the fault-free scenario twice, and raise `ValueError` if the user's setup would make the check meaningless."""
        for is_repeat in (False, True):
            self._shop.endings.clear()
            story = Story(self._worker, self._shop)
            await story.begin()
            try:
                await story.play(Move())
                state, called = _summarize(story), [each[0] for each in story.delivery.requests]
                self._worker.has_lookup = bool(story.answer_kinds)
                self.sdks = find_sdks(called, self._handler.function.body)
                if state.points and all(each.name != BODY for each in state.points):
                    story.fail(
                        "does not send a new payment",
                        "Let find return None (recover: NOT_DONE) before the first request.",
                    )
                await story.finish()
            except UnsafeHandler as failure:
                if is_repeat:
                    raise ValueError(
                        f"a run without faults passes once, and then fails; reset must undo all of a run:\n{failure}"
                    ) from None
                raise
            self._shop.returns_declines = bool(self._shop.returns_declines)
            if not story.sends or bool(story.charge_count) is not self._shop.pays:
                raise ValueError(_explain_misuse(story, is_repeat=is_repeat))
        return state

    async def _play(self, moves: Sequence[Move]) -> _State | None:
        """Run a scenario that starts with the steps `moves`. Return the state after them, or None if it fails or cannot occur."""
        story = Story(self._worker, self._shop)
        await story.begin()
        try:
            for move in moves:
                await story.play(move)
                if move.fault is not None and not story.delivery.has_injected:
                    if move.fault.point.role == "database":  # as for the setup of a connection
                        return None
                    raise ValueError(
                        f"the handler reaches {move.fault.point} in one run, but not in an equal one; "
                        "reset must undo all of a run, and the fake must not act at random"
                    )
            state, fault, answers = _summarize(story), moves[-1].fault, len(story.answer_kinds)
            if fault and fault.error and not fault.outage and story.delivery.calls_after_fault:
                self._outages += [
                    (*moves[:-1], moves[-1]._replace(fault=fault._replace(outage=error)))
                    for error in (fault.error, *self._refusals)
                ]
            await story.finish()
        except ImpossibleStory:
            return None
        except UnsafeHandler as failure:
            if self._failure is None or len(failure.steps) < len(self._failure.steps):
                self._failure = failure
            self._is_shortest |= story.move_count <= 2
            return None
        return state._replace(next_answer=tuple(story.answer_kinds[answers : answers + 1]))

    async def _play_outages(self) -> None:
        while self._outages and self._failure is None:
            await self._play(self._outages.pop(0))

    def _list_faults(self, state: _State) -> Iterator[Fault]:
        for point in state.points:
            if point.error_class is not None:
                yield Fault(point, "before", point.error_class("injected by check_handler"))
                continue
            errors = {"provider": self.unknown, "handler": []}
            for error in (*errors.get(point.role, self.unknown[:1]), None):
                yield Fault(point, "before", error)
                yield Fault(point, "after", error)
            if point in state.sends:
                yield Fault(point, "late", self.unknown[0])
            if point.role == "provider":
                yield from (Fault(point, "before", error) for error in self._refusals)

    def _list_continuations(self, fault: Fault | None) -> Iterator[Move]:
        can_look, is_late = self._handler.can_look, fault is not None and fault.when == "late"
        for action in _ACTIONS:
            if not (
                can_look or action == "call" or (self._handler.is_payment and action != "settle")
            ):
                continue
            yield Move(action, SOON)
            if is_late:  # after a longer wait, it is a request that was not late
                yield Move(action, SOON, late_arrives="after_lookup")
                continue
            yield Move(action, HOURS)
            yield Move(action, DAYS)
            if action != "reconcile":  # which does not know the key of a lost record
                yield from (Move(action, wait, loses_records=True) for wait in (SOON, DAYS))

    def _list_expiries(self, moves: Sequence[Move]) -> Iterator[Move]:
        """Yield the moves that come when the record has expired, if `moves` have no fault and so may have finished the key.

        Without a lookup, a handler runs once only within `retain`. But a `recover` that returns `NOT_DONE` could be a lookup.
        """
        could_verify = self._worker.has_lookup or NotDone in self._shop.answer_kinds
        if could_verify and moves[-1].fault is None:
            yield Move("call", MONTH)
            yield Move("settle", MONTH)

    def _list_gaps(self, moves: Sequence[Move]) -> Iterator[Move]:
        """Yield the moves after `moves` before which the provider changes several times, so that the handler misses a status."""
        if not self._handler.can_look:
            return
        changes_left = len(self._shop.later) - sum(each.wait == DAYS for each in moves)
        for changes in range(2, changes_left + 1):
            yield Move("settle", DAYS, changes=changes)
            yield Move("settle", DAYS, changes=changes, loses_records=True)
            yield Move("call", DAYS, changes=changes, loses_records=True)

    def _list_second_faults(self, move: Move, state: _State) -> Iterator[Fault]:
        """Yield the faults to try as a scenario's second fault, in the step `move`. Skip cases that one fault already covers."""
        is_retry = move == Move("call", SOON)
        is_advance = move == Move("settle", DAYS) and bool(self._shop.later)
        # For a payment, `reconcile` decides as a call does. Only that of `once` reopens a key.
        is_reopening = move == Move("reconcile", DAYS) and not self._handler.is_payment
        is_last_look = move == Move("call", DAYS) or is_reopening
        for fault in self._list_faults(state):
            point, is_refusal = fault.point, fault.error in self._refusals
            if BODY in (point.name, point.inside):
                is_wanted = is_retry and is_refusal
            elif point.role == "provider":  # a lookup has no effect
                is_wanted = fault.when == "before" and fault.error is not None
                is_wanted &= is_last_look
            elif point.role == "database":
                is_wanted = is_advance
            else:
                is_wanted = fault.when == "after" and fault.error is None
                is_wanted &= is_retry or is_advance
            if is_wanted:
                yield fault


def _summarize(story: Story) -> _State:
    counts = story.charge_count, len(story.charges), len(story.bookings)
    is_late, points = story.late_request is not None, tuple(story.delivery.points)
    return _State(story.key_state, *counts, is_late, frozenset(story.sends), (), points)


def _explain_misuse(story: Story, *, is_repeat: bool) -> str:
    if is_repeat:
        return "two runs without faults differ; reset must undo all of a run, and clear the fake's idempotency keys"
    if not story.sends:
        problem = "the handler made no call of provider; pass the object or module through which it calls the fake"
    elif story.charge_count:
        problem = "money has moved, although pays is False"
    else:
        problem = "charges stays empty; let it read the fake, pass later= if the fake pays later, or pays=False if it declines"
    return str(UnsafeHandler(f"{problem}. Without faults, this happens:", story.steps))
