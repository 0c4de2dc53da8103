"""Runs one fault scenario of `check_handler` from a clean state, and checks the safety rules after each step."""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn

from holdfast.errors import (
    PayloadMismatch,
    Pending,
    RecordsLost,
    ResultNotReadable,
    ResultNotStorable,
)
from holdfast.once.answers import NOT_DONE
from holdfast.payments.outcomes import UNKNOWN, Declined, Outcome, Paid, Processing, Reversed
from holdfast.testing.checker.awaiting import resolve
from holdfast.testing.checker.delivery import Delivery, Fault, Killed, Point
from holdfast.testing.checker.evidence import Evidence, Run
from holdfast.testing.checker.findings import UnsafeHandler, describe
from holdfast.testing.checker.interception import BODY, BOOK
from holdfast.testing.checker.remedies import Adviser
from holdfast.wire import MS_PER_SECOND, RETAIN_MS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.testing.checker.handler import Arguments
    from holdfast.testing.checker.shop import Shop
    from holdfast.testing.checker.worker import Action, Worker

SOON: Final = 120
"""A wait in seconds that exceeds the minute that `reconcile` leaves to redelivery, but in which a request may still arrive."""
HOURS: Final = 2 * 3600
DAYS: Final = 3 * 86_400
"""A wait in seconds that exceeds a provider's usual idempotency window of a day, but not the default retention."""
MONTH: Final = round(RETAIN_MS_MAX / MS_PER_SECOND) + 86_400
"""A wait in seconds after which the record of a finished payment has expired."""

MOVE_SECONDS_MAX: Final = 30.0
"""The real time after which an asynchronous handler is taken to hang."""

_WAITS: Final = {
    0: "",
    SOON: "2 minutes later, ",
    HOURS: "2 hours later, ",
    DAYS: "3 days later, ",
    MONTH: "31 days later, ",
}
_DEFECTS: Final = (TypeError, AttributeError, NameError, PayloadMismatch, ResultNotStorable)
"""Errors that no handler raises on purpose, and that no retry cures."""
_DECLINE_WORDS: Final = re.compile("declin|fail|refus|reject|denied|unpaid|false", re.IGNORECASE)
_FINAL_STATUS: Final = re.compile(
    r"\b(?:declined|failed|refused|rejected|denied|expired|canceled|cancelled|voided)\b"
)


class ImpossibleStory(Exception):
    """The scenario cannot occur in production: the handler has booked after its simulated kill, or an open key was to expire."""


class Move(NamedTuple):
    """One step of a scenario: a call, `settle` or `reconcile`, with the wait before the step and the fault to inject."""

    action: Action = "call"
    wait: int = 0
    fault: Fault | None = None
    loses_records: bool = False
    late_arrives: Literal["after_lookup", "after_move"] = "after_move"
    changes: int = 1
    """How many functions of `later` run during a wait of `DAYS` or more, with no lookup between them."""


class Story:
    """One test scenario, which runs the handler step by step and raises `UnsafeHandler` at the first broken safety rule."""

    def __init__(self, worker: Worker, shop: Shop) -> None:
        self._worker, self._shop = worker, shop
        self._handler = worker.handler
        self.steps: list[str] = []
        self._later = list(shop.later)
        self._move = Move()
        self._key = ""
        self._misuse: str | None = None
        self._is_lost = False
        self._has_had_loss = self._has_had_fault = self._was_reversed = False
        self._found: object = None  # the lookup's latest answer
        # The outcome and the charges after a first call without faults.
        self._sent: tuple[Outcome, list[object]] | None = None
        self._is_sent_after_later = False
        self._was_unbooked = False
        self._is_unfound = False  # hours after the latest request
        self._problem: tuple[str, str] | None = None  # seen during a move, with its remedy
        self._evidence = Evidence()
        self._adviser = Adviser(worker, self._evidence)
        # Whether the provider has changed the charges, and no `settle` has asked since.
        self._has_news = False
        self._booked_at_kill: list[object] = []
        self._answer: object = NOT_DONE
        self._error: Exception | None = None
        self.charges: list[object] = []
        self.bookings: list[object] = []
        self.answer_kinds: list[type] = []
        self.charge_count: int = 0
        self.move_count: int = 0
        self.sends: list[Point] = []
        """The handler's calls of the provider that were really made, or are on their way."""
        self.late_request: Callable[[], Any] | None = None
        self.key_state: str | None = None
        self.delivery: Delivery = Delivery(None, self)

    async def begin(self) -> None:
        """Reset the simulated cluster, the fake provider and the user's bookings before the scenario starts."""
        self._worker.restart()
        await resolve(self._shop.reset())
        for name in ("charges", "bookings"):
            if entries := self._shop.read(name):
                raise ValueError(f"{name} returned {entries!r} after reset; reset must remove them")

    async def play(self, move: Move) -> None:
        """Run one step of the scenario, and raise `UnsafeHandler` if the step breaks a safety rule."""
        worker, shop = self._worker, self._shop
        await self._prepare(move)
        arguments, before, late = self._handler.build_arguments(), self.bookings, self.late_request
        self.move_count += 1
        self._was_unbooked = bool(self.charges and not self.bookings)
        self._move, self._key = move, self._handler.find_key(arguments)
        what = f"{move.action} runs" if move.action != "call" else "the handler is called"
        again = " again" if move.action == "call" and self.steps else ""
        self._tell(f"{_WAITS[move.wait]}{what}{again}.")
        self._answer = answer = await worker.store.use_client(
            lambda client: self._act(client, arguments)
        )
        self.key_state = worker.store.cluster.read_key_state(self._key)
        if self.delivery.is_dead:
            if shop.read("bookings") not in (before, self._booked_at_kill):
                raise ImpossibleStory
            await resolve(shop.roll_back())
        await self._end_run()
        if self._misuse is not None:
            raise ValueError(self._misuse)
        if not self.delivery.is_dead:
            self._tell_answer(answer)
        if move.action != "reconcile" and not self.delivery.has_injected:
            self._has_news &= move.action == "call"
            # `settle` never sends, so only the redelivery can pay what the handler has booked in advance.
            awaits_redelivery = move.action == "settle" and answer is NOT_DONE and not self.charges
            self._is_lost &= self._found is UNKNOWN or awaits_redelivery or self._is_refused()
        self._judge(answer)
        if late is not None and late is self.late_request:
            await self._deliver_late_request()
            self._judge(answer)

    async def finish(self) -> None:
        """Redeliver and settle the payment without faults, and raise `UnsafeHandler` if the payment still does not finish."""
        if not self._has_ended() or self.delivery.has_injected:
            await self.play(Move("call", SOON))
        if self._is_refused():
            return  # the operator decides which messages may come again
        if self._has_ended():
            ending = (self.key_state, len(self.charges), len(self.sends) > 0, len(self._later))
            if ending in self._shop.endings:
                return
            self._shop.endings.add(ending)
        earlier_statuses = self._read_final_statuses()
        await self._play_last_moves()
        self._judge_ending(earlier_statuses)

    async def probe(self, action: Action, arguments: Arguments) -> object:
        """Call or settle the handler, and kill it before `book`. Return the answer of `find`, or None if `find` raises."""
        kill = Fault(Point("handler", BOOK, None, 1), "before")
        self._move, self._found = Move(action, fault=kill), None
        await self._worker.store.use_client(lambda client: self._act(client, arguments))
        await self._worker.end_transactions(commits=False)
        return self._found

    def _has_ended(self) -> bool:
        """Return whether the key is done or declined, with no delayed request, provider update or record loss outstanding."""
        is_unsure = self._has_news or self._is_lost or self.late_request is not None
        return self.key_state in ("done", "declined") and not is_unsure

    def _is_refused(self) -> bool:
        """Return whether the latest move was refused after a restore, as a handler without a lookup must be."""
        return isinstance(self._error, RecordsLost)

    def _is_waiting(self) -> bool:
        """Return whether the latest move has reported that the provider is still processing the payment."""
        return isinstance(self._error or self._answer, Pending | Processing)

    def _is_stuck(self) -> bool:
        """Return whether money has moved, and the handler leaves the payment unfinished although it has the means to finish it."""
        if not self.charges or not self._handler.can_look:
            return False
        is_blind = self._found is UNKNOWN and (self._has_had_fault or self._has_had_loss)
        if is_blind or self._is_contradicted():
            return False  # the key waits for a webhook or a person
        if self._is_waiting() and self.bookings:
            return False
        is_finished = self._error is None and self.key_state == "done"
        return not is_finished

    def _is_contradicted(self) -> bool:
        """Return whether the provider has retried a reversed payment, so that the record and the books rightly lag behind."""
        is_open = self.key_state in ("in_doubt", "pending")
        if isinstance(self._found, Processing) and self.bookings and not self.charges:
            return is_open and (bool(self._later) or Reversed in self._shop.answer_kinds)
        is_repaid = self._was_reversed and isinstance(self._found, Paid) and bool(self.charges)
        return is_repaid and (is_open or self._has_had_loss)

    # -- moves

    async def _play_last_moves(self) -> None:
        """Settle the payment after each remaining change at the provider, and then deliver the message a last time."""
        if self._handler.can_look:
            for _ in range(len(self._later)):
                await self.play(Move("settle", DAYS))
            if self._has_news:
                await self.play(Move("settle", SOON))
        await self.play(Move("call", DAYS))
        self._has_news = False  # the handler has had every chance to ask

    async def _prepare(self, move: Move) -> None:
        worker = self._worker
        if move.wait > SOON:
            await self._deliver_late_request()
        await worker.wait(move.wait)
        if move.wait >= DAYS and self.sends:
            for _ in range(min(move.changes, len(self._later))):
                await self._change_provider()
        if move.wait == MONTH:
            self._note_expiry()
        if move.loses_records:
            await self._lose_records()

    def _note_expiry(self) -> None:
        if self._worker.store.cluster.read_key_state(self._key) is not None:
            raise ImpossibleStory
        self._is_lost = self._has_had_loss = self._evidence.has_expired = True
        self._tell("the key's record expires, as it does when `retain` has passed.")

    async def _lose_records(self) -> None:
        worker = self._worker
        worker.store.lose_records()
        self._is_lost = self._has_had_loss = True
        self._tell("the store loses its records, as in a restore.")
        if not worker.has_lookup:  # a lookup must also cover a loss that nobody notices
            await worker.store.use_client(
                lambda it: it.start_verification(reason="lost", operator="test")
            )

    async def _change_provider(self) -> None:
        """Run the next function of `later`."""
        before = self.charges
        await resolve(self._later.pop(0)())
        self.charges = self._shop.read("charges")
        # A debit that the provider retries counts once.
        self.charge_count = max(self.charge_count, len(self.charges))
        self._has_news |= before != self.charges
        self._tell(f"`later` changes the provider, whose charges are then {self.charges}.")
        if self._shop.is_deciding and self._is_unfound and len(self.charges) > len(before):
            self.fail(
                "does not find a payment while it is processing",
                "Let the lookup report it in every status.",
            )

    async def _act(self, client: Any, arguments: Arguments) -> object:
        worker, move = self._worker, self._move
        answer: object = NOT_DONE
        self.delivery, self._error = Delivery(move.fault, self), None
        limit = asyncio.timeout(MOVE_SECONDS_MAX) if self._handler.is_async else None
        with worker.interceptor.report_to(self.delivery):
            try:
                async with limit or contextlib.nullcontext():
                    answer = await worker.act(client, move.action, arguments)
            except (Killed, Exception) as error:  # noqa: BLE001 - the story tells and judges it
                self._error = error if isinstance(error, Exception) else None
        if worker.store.cluster.held():
            raise ValueError(
                "the handler has left a key held; call check_handler outside a transaction"
            )
        if limit is not None and limit.expired():
            raise TimeoutError(f"the handler has not ended within {MOVE_SECONDS_MAX:g} s")
        return answer

    async def _end_run(self) -> None:
        """Roll back the handler's open transactions, as a process exit would, and then read the user's bookings."""
        worker, shop, before = self._worker, self._shop, self.bookings
        if shop.is_deciding is None:
            shop.is_deciding = self._is_waiting()
        await worker.end_transactions(commits=False)
        self.note_effects(None, reads_books=True)
        if self.bookings != before and not (worker.has_session or self.delivery.has_injected):
            self._problem = (
                "changes the books without a commit, or in a task that it does not await",
                "Commit the booking, and await it, before the function returns.",
            )

    async def _deliver_late_request(self) -> None:
        request, self.late_request = self.late_request, None
        if request is not None:
            self._is_unfound = False
            try:
                await resolve(request())
            except Exception as error:  # noqa: BLE001 - its sender has given up, so only the story tells it
                self._tell(f"the delayed request reaches the provider, and gets {error!r}.")
                self._read_charges()
            else:
                effect = ", and moves money" if self._read_charges() else ""
                self._tell(f"the delayed request reaches the provider{effect}.")

    # -- observations

    def note_fault(self, fault: Fault, request: Callable[[], Any] | None) -> None:
        """Add `fault` to the scenario's steps. If the fault delays `request`, save the request for later delivery."""
        self.steps.append(str(fault))
        self._evidence.note_fault(fault)
        self._booked_at_kill, self._has_had_fault = self.bookings, True
        if fault.when == "late":
            self.late_request = request
            self._note_send(fault.point)

    def note_effects(self, point: Point | None, *, reads_books: bool) -> None:
        """Record how the call at `point` changed charges and bookings. If `point` is None, record changes between calls."""
        is_provider = point is not None and point.role == "provider"
        before = self.bookings
        if reads_books:
            self.bookings = self._shop.read("bookings")
        has_charged, has_booked = self._read_charges(), before != self.bookings
        if has_charged and not is_provider:
            self._misuse = (
                "charges has changed outside any call of provider; pass the object or module through which the handler "
                "calls the fake (for an HTTP mock, the SDK's client), and let charges read the fake. The handler must call "
                "provider.charge(...), not a function that it has imported or saved"
            )
        elif has_charged and has_booked:
            self._misuse = (
                f"{point} has changed bookings too; let bookings read your books, not the provider"
            )
        elif has_charged:
            self.steps.append(f"{point} moves money.")
        elif has_booked:
            self._tell(f"the bookings become {self.bookings}.")
        if point is None:
            return
        self._evidence.note_call(point, self.bookings, has_charged=has_charged)
        if is_provider and not has_booked:
            self._shop.has_watched_lookup |= point.inside == self._handler.lookup_name
            if point.inside == BODY:
                self._note_send(point)
                self._is_unfound = False
                self._is_sent_after_later |= len(self._later) < len(self._shop.later)

    def _note_send(self, point: Point) -> None:
        self.sends.append(point)
        # A task that the handler has not awaited may end in a later move.
        if self.delivery.requests:
            self._evidence.note_request(point, *self.delivery.requests[-1])

    def note_start(self, name: str, outcome: object) -> None:
        """Record that the handler's function `name` begins. `outcome` is the argument of `book`."""
        run = Run(name, self._key, outcome, self.bookings, self.bookings, bool(self.charges))
        self._evidence.note_start(run)
        if name == BOOK:
            self.steps.append(f"book gets {describe(outcome)}.")

    async def note_return(self, point: Point, result: object) -> None:
        """Record that the handler's function at `point` has returned `result`."""
        self._evidence.note_return(result)
        if point.name != BOOK:
            self._tell(f"{point} returns {describe(result)}.")
        # The flow refuses such a decline only if it recognizes the error.
        if isinstance(result, Declined) and self.charges and self.delivery.has_injected:
            self._problem = (
                "returns a decline, although money has moved",
                self._adviser.explain_false_decline(),
            )
        if point.name == BODY:
            self._sent = None
            if isinstance(result, Outcome) and self.move_count == 1 and not self._has_had_fault:
                self._sent = result, self.charges
        elif isinstance(result, Outcome) and self._sent and self._sent[1] == self.charges:
            self._compare_outcomes(self._sent[0], result)
        self._was_reversed |= isinstance(result, Reversed)
        if point.name == self._handler.lookup_name:
            self._found = result
            self.answer_kinds.append(type(result))
            self._shop.answer_kinds.add(type(result))
            is_found = result is not None and result is not NOT_DONE
            self._shop.has_unwatched_lookup |= is_found and self._was_unbooked
            self._is_unfound = not is_found and (self._is_unfound or self._move.wait >= HOURS)
            if self._move.late_arrives == "after_lookup":
                await self._deliver_late_request()

    def _read_final_statuses(self) -> set[str]:
        """Return the words such as "expired" in the latest responses, but only in the first story of a fake that never pays."""
        is_needed = self._shop.stays_processing is None and not self._shop.pays
        return _find_final_statuses(self.delivery.replies if is_needed else ())

    def _read_charges(self) -> bool:
        before, self.charges = self.charges, self._shop.read("charges")
        self.charge_count += max(0, len(self.charges) - len(before))
        return len(self.charges) > len(before)

    def _tell(self, sentence: str) -> None:
        is_name = sentence.startswith(("settle", "reconcile", "find", "recover"))
        self.steps.append(sentence if is_name else sentence[0].upper() + sentence[1:])

    def _tell_answer(self, answer: Any) -> None:
        name = "the call" if self._move.action == "call" else self._move.action
        if self._error is not None:
            self._tell(f"{name} raises {describe(self._error)}.")
        elif self._move.action == "reconcile":
            self._tell(f"{name} reports {[each.outcome for each in answer.keys] or 'nothing'}.")
        else:
            self._tell(f"{name} returns {describe(answer)}.")

    # -- rules

    def _judge(self, answer: object) -> None:
        if self.charge_count > 1:
            self.fail("moves money twice", self._adviser.explain_double_charge())
        if len(self.bookings) > 1:
            self.fail("books twice", self._adviser.explain_double_booking())
        is_open = self.key_state in ("in_doubt", "pending")
        if isinstance(self._error, _DEFECTS) and is_open and not self.delivery.has_injected:
            self.fail(f"raises {type(self._error).__name__}, which no retry cures")
        if isinstance(self._error, PayloadMismatch):
            self.fail(
                "refuses a duplicate", "Leave what differs between deliveries out of payload."
            )
        if isinstance(self._error, ResultNotReadable):
            self.fail(
                "raises ResultNotReadable for a duplicate",
                "Return a small value that fits the handler's return annotation.",
            )
        if self._problem is not None:
            self.fail(*self._problem)
        if self._has_news or self._is_contradicted():
            return
        if self._move.action != "reconcile" and answer is not NOT_DONE:
            self._judge_answer(answer)
        if self.key_state == "declined" and self.charges:
            self.fail(
                "records a decline, although money has moved", self._adviser.explain_false_decline()
            )
        if not (is_open or self._is_lost) and self.charges != self.bookings:
            self.fail(
                "leaves books that differ from the provider, and no open key reports it",
                self._adviser.explain_wrong_books(self.charges, self.bookings),
            )

    def _compare_outcomes(self, sent: Outcome, found: Outcome) -> None:
        """Note a problem if `find` differs from the handler, although the provider has not changed the payment since."""
        if isinstance(sent, Paid) and isinstance(found, Paid):
            agrees = sent == found or self._was_reversed
        elif len(self._later) < len(self._shop.later):
            return
        elif isinstance(sent, Processing):  # the provider may have decided right after its response
            agrees = isinstance(found, Processing | Paid) or not self._shop.pays
        else:
            agrees = type(sent) is type(found)
        if not agrees:
            self._problem = (
                f"disagrees with find about one payment; the handler returns {sent!r}, and find returns {found!r}",
                "Let both read the provider's status and id with one function.",
            )

    def _judge_ending(self, earlier_statuses: set[str]) -> None:
        """Fail a story that ends unsafe or unfinished. The provider had reported `earlier_statuses` before the last moves."""
        self._judge(NOT_DONE)
        is_waiting = self._is_waiting()
        is_asked = isinstance(self._found, Processing) or self.delivery.failed_callback == "recover"
        new_statuses = self._read_final_statuses() - earlier_statuses
        if self._shop.stays_processing is None:
            self._shop.stays_processing = is_waiting
        if is_waiting and is_asked and not self.charges:
            self._judge_processing(new_statuses)
        if self.delivery.failed_callback == BOOK or self._is_stuck():
            self.fail(
                "never finishes the payment, although nothing fails any more",
                self._adviser.explain_unfinished(),
            )

    def _judge_processing(self, new_statuses: set[str]) -> None:
        """Fail a story that ends with a processing payment, if the provider has ended the payment or is waiting for the shop."""
        if new_statuses:
            self.fail(
                f"leaves the payment processing for ever, although the provider reports {min(new_statuses)!r}",
                "Let the lookup report a decline (Declined) for every status that ends a payment without money.",
            )
        if not (self._shop.stays_processing or self._is_sent_after_later):
            self.fail(
                "leaves the payment processing for ever, although it ends without faults",
                "Let find return None (recover: NOT_DONE) while the provider still waits for a request, "
                "and UNKNOWN if find cannot tell whether one has arrived.",
            )

    def _judge_answer(self, answer: object) -> None:
        shop = self._shop
        if self._handler.is_payment:
            is_success = isinstance(answer, Paid)
            is_decline = isinstance(answer, Declined | Reversed)
        else:
            may_be_decline = answer is None or bool(_DECLINE_WORDS.search(repr(answer)))
            if shop.returns_declines is None:
                shop.returns_declines = may_be_decline and not self.charges
            is_success, is_decline = not (shop.returns_declines and may_be_decline), False
        if is_success and not self.charges:
            self.fail(
                "reports a success, although the provider has no money",
                self._adviser.explain_false_success(),
            )
        if is_decline and self.charges:
            self.fail(
                "reports a decline, although money has moved", self._adviser.explain_false_decline()
            )

    def fail(self, problem: str, remedy: str = "") -> NoReturn:
        """Raise `UnsafeHandler` with the steps so far."""
        state = f"charges() is {self.charges}, and bookings() is {self.bookings}"
        text = f"{self._handler.function.name} {problem}: {state}. {remedy}".rstrip()
        raise UnsafeHandler(text, self.steps) from self._error


def _find_final_statuses(value: object, depth: int = 5) -> set[str]:
    if isinstance(value, dict | list | tuple):
        found, parts = set(), value.values() if isinstance(value, dict) else value
    else:
        found, parts = (
            set(_FINAL_STATUS.findall(repr(value).lower())),
            [getattr(value, "__dict__", ())],
        )
    return found.union(*(_find_final_statuses(each, depth - 1) for each in parts if depth))
