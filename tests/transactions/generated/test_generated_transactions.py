"""Generated transactions, each with one disturbance, run with and without Holdfast. Four properties must hold:

* **No interference:** the application sees the same rows, the same kinds of exceptions, and the same state of its pool.
* **Exclusion:** a key is never free while rows that were written under it can still commit.
* **Release:** the keys are free a second after the guarded parts and the transaction have ended.
* **Done** implies that the rows are committed. A call that has run is otherwise in doubt or pending, and not without a reason.
  If its session could store nothing more, one warning says so. A later request in the same transaction gets its keys.

These are the exceptions. "What watching guarantees" in docs/reference/frameworks.md has those that can lose data.

| exception | property |
| --- | --- |
| abandoned COMMIT: the caller is cancelled while the database still commits | exclusion |
| object added too late: one that is added after a failed flush or in `after_commit` joins the next transaction | exclusion |
| failed commit in Django: on a lost connection, the transaction can count as open until the request ends | release |
| result on an open connection: without a result, keys may wait until the caller's connection begins again or closes | release |
| cancelled question: a cancellation in a query of Holdfast discards the connection, as in a query of the caller | no interference |
| reload: a grant reloads the objects of an `AsyncSession`, so it can meet a lost connection first | no interference |
| cancelled release: the cancellation replaces an exception that is on its way, as in any `finally` | no interference |
| asyncpg's two errors: a lost connection is a `DBAPIError` during a request, and an `InterfaceError` after one | no interference |

Holdfast also changes a transaction on purpose: it reloads objects, refuses an old snapshot, and stops a commit after a lost lock.
These programs have one worker, run at READ COMMITTED and lose no lock, so `plain_locks/` tests that.

The listeners of Holdfast stay for the whole process, so the runs without it cannot show the effect of its question for the
isolation level. `test_transaction_ends.py` tests that, and other cases that no generated program reaches.

`HOLDFAST_TEST_TRANSACTIONS_SCALE=20` generates twenty times as many programs, and `--hypothesis-seed` chooses others.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import os
from dataclasses import replace

import pytest
from hypothesis import Phase, given, settings

from kit.mysql import to_sqlalchemy_url

from .databases import AlchemyApplication, DjangoApplication, Server, run_without_loop
from .programs import (
    CONNECTION,
    DJANGO,
    GUARDS,
    IN_SAVEPOINT,
    JOINED,
    SESSION,
    Disturbance,
    Program,
    block,
    cases,
    list_steps,
)
from .runs import CONNECTION_QUERY, QUERY, Run

SCALE = int(os.environ.get("HOLDFAST_TEST_TRANSACTIONS_SCALE", "1"))
PROGRAMS = 120 * SCALE
AWAITS_IN_A_STEP_MAX = 12

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300 * SCALE)]


def on(database, driver, *marks):
    needs = [] if database == "sqlite" else [pytest.mark.needs(f"{database}_server")]
    return pytest.param((database, driver), id=f"{database}-{driver}", marks=[*needs, *marks])


SETUPS = [
    on("postgres", "psycopg"),
    on("postgres", "asyncpg"),
    on("sqlite", "pysqlite"),
    on("mysql", "django"),
    *(
        on("postgres", each, pytest.mark.release)
        for each in ("psycopg2", "psycopg_async", "django")
    ),
    on("sqlite", "django", pytest.mark.release),
    on("mysql", "pymysql", pytest.mark.release),
    *(on("mariadb", each, pytest.mark.release) for each in ("pymysql", "django")),
]


class Comparison:
    """Runs programs on one application, and checks the properties."""

    def __init__(self, application, run_coroutine):
        self.application, self._run_coroutine = application, run_coroutine

    def list_kinds(self):
        """Return the kinds of disturbances that the application can meet."""
        kinds = ["lose request", "lose reply"] if self.application.server.proxy else []
        if self.application.is_async:
            return ["raise", *kinds, "cancel", "cancel", "cancel always"]
        return ["raise", *kinds, "interrupt"]

    def check(self, program, disturbance):
        guarded = self._run(program, disturbance, is_guarded=True)
        violations = guarded.violations
        if _has_abandoned_commit(program, disturbance, guarded.cancelled_at):
            violations = [each for each in violations if not each.startswith("exclusion")]
        outcome, bare = self._normalize(guarded.outcome), []
        for each in itertools.chain(
            self._generate_bare_outcomes(program, disturbance, guarded.cancelled_at),
            self._generate_failed_reloads(program, disturbance, guarded),
        ):
            bare.append(self._normalize(each))
            if bare[-1] == outcome:
                break
        else:
            violations.append(f"interference: {outcome} is not among {bare}")
        assert not violations, f"{violations} in {program}, with {disturbance}"

    def _run(self, program, disturbance, *, is_guarded=False):
        run = Run(self.application, program, disturbance, is_guarded=is_guarded)
        gc.disable()  # no release may depend on the garbage collector
        try:
            return self._run_coroutine(run.execute())
        finally:
            gc.enable()

    def _normalize(self, outcome):
        if self.application.driver != "asyncpg":
            return outcome
        errors = ["DBAPIError" if each == "InterfaceError" else each for each in outcome.errors]
        return outcome._replace(errors=tuple(errors))

    def _generate_bare_outcomes(self, program, disturbance, cancelled_at):
        """Yield the outcomes without Holdfast. It adds requests and awaits, so a disturbance can have several counterparts."""
        if cancelled_at is not None:
            yield from self._generate_cancelled_outcomes(program, disturbance.kind, cancelled_at)
        elif disturbance is None or disturbance.kind.startswith("cancel"):
            yield self._run(program, None).outcome
        else:
            yield self._run(program, disturbance).outcome
            if disturbance.kind == "lose reply":  # that of a query of Holdfast
                yield self._run(program, replace(disturbance, kind="lose request")).outcome
            for count in range(disturbance.count):
                for kind in {disturbance.kind, "lose request"}:
                    yield self._run(program, Disturbance(kind, disturbance.step, count)).outcome

    def _generate_failed_reloads(self, program, disturbance, guarded):
        """Yield the outcome of a query that meets the lost connection, for each guarded part that has raised before its steps."""
        may_reload = self.application.is_async and program.owner != CONNECTION
        if not (may_reload and disturbance and disturbance.kind.startswith("lose ")):
            return
        names = list_steps(program.root)
        for position in guarded.error_indexes:
            if names[position] in GUARDS and position >= disturbance.step:
                query = Disturbance("lose request", position, CONNECTION_QUERY)
                yield self._run(program, query).outcome

    def _generate_cancelled_outcomes(self, program, kind, position):
        names = list_steps(program.root)
        yield self._run(program, Disturbance(kind, position)).outcome
        if position + 1 < len(names):
            yield self._run(program, Disturbance(kind, position + 1)).outcome
        undisturbed = self._run(program, None)
        errors = list(undisturbed.outcome.errors)
        if (
            position in undisturbed.error_indexes
        ):  # a cancelled release replaces the step's own error
            errors[undisturbed.error_indexes[position]] = "CancelledError"
            yield undisturbed.outcome._replace(errors=tuple(errors))
        elif position + 1 == len(names):  # the request is over
            yield undisturbed.outcome._replace(errors=(*errors, "CancelledError"))
        if names[position].removeprefix("end of ") in (*GUARDS, "begin", "commit", "outer commit"):
            yield self._run(program, Disturbance(kind, position, QUERY)).outcome
            if program.owner != CONNECTION:
                yield self._run(program, Disturbance(kind, position, CONNECTION_QUERY)).outcome
        for count in range(1, AWAITS_IN_A_STEP_MAX):
            run = self._run(program, Disturbance(kind, position, count))
            if run.cancelled_at != position:
                return
            yield run.outcome
            # A request that is cancelled on its way may or may not take effect.
            for loss in ("lose request", "lose reply"):
                for requests in range(count):
                    other = self._run(program, Disturbance(loss, position, requests))
                    yield run.outcome._replace(rows=other.outcome.rows)


def _has_abandoned_commit(program, disturbance, cancelled_at):
    """Return whether a commit was cancelled so that the driver could not wait for the database's answer."""
    if cancelled_at is None or disturbance.kind != "cancel always":
        return False
    return list_steps(program.root)[cancelled_at] in ("commit", "outer commit", "end of begin")


@pytest.fixture
def comparison(request, setup, tmp_path):
    database, driver = setup
    if database == "sqlite":
        url = f"sqlite:///{tmp_path}/notes.db"
    else:
        url = to_sqlalchemy_url(request.getfixturevalue(f"{database}_url"))
    with contextlib.ExitStack() as stack:
        server = Server(url, stack)
        application = (
            DjangoApplication(server) if driver == "django" else AlchemyApplication(server, driver)
        )
        run = (
            stack.enter_context(asyncio.Runner()).run if application.is_async else run_without_loop
        )
        stack.callback(lambda: run(application.close()))
        yield Comparison(application, run)


@pytest.mark.parametrize("setup", SETUPS)
def test_generated_transaction_keeps_the_four_properties(comparison):
    @settings(max_examples=PROGRAMS, phases=[Phase.generate], report_multiple_bugs=False)
    @given(cases(comparison.application.owners, comparison.list_kinds()))
    def check(case):
        comparison.check(*case)

    check()


LOCKED_WRITE = (block("lock", "write"), "commit")
ONCE_WRITE = (block("once", "write"), "commit")
FOUND_CASES = {
    "lost before the commit of a lock": (Program(SESSION, LOCKED_WRITE), "lose request", "commit"),
    "lost before the commit of a result": (Program(SESSION, ONCE_WRITE), "lose request", "commit"),
    "cancelled commit of a lock": (Program(SESSION, LOCKED_WRITE), "cancel", "commit"),
    "cancelled commit of a result": (Program(SESSION, ONCE_WRITE), "cancel", "commit"),
    "caught error of a flush": (
        Program(SESSION, (block("once", "write", block("try", "add invalid", "flush")), "commit")),
        "raise",
        "end of request",
    ),
    "cancelled call": (Program(SESSION, ONCE_WRITE, ("commit",)), "cancel", "end of once"),
    "unstorable result": (
        Program(SESSION, (block("unstorable once", "write"),), ("commit",)),
        "raise",
        "end of request",
    ),
    "processing payment": (
        Program(SESSION, (block("processing payment", "write"), "commit")),
        "raise",
        "end of request",
    ),
    "lost before the close": (
        Program(SESSION, (block("lock", "write"), "close")),
        "lose request",
        "close",
    ),
    "commit after a caught loss": (
        Program(SESSION, (block("lock", "write"), block("try", "read"), "commit")),
        "lose request",
        "read",
    ),
    "cancelled rollback": (
        Program(CONNECTION, (block("lock", "write"), "rollback"), ("rollback", "write", "commit")),
        "cancel",
        "rollback",
    ),
    "lost before the question": (
        Program(SESSION, ("call", block("once", "hidden write"), "commit")),
        "lose request",
        "end of once",
    ),
    "cancelled question": (
        Program(SESSION, (block("once", "hidden write"),), ("commit",)),
        "cancel",
        "end of once",
    ),
    "cancelled release of the first of two keys": (
        Program(SESSION, (block("once", "write"), block("second lock", "write"), "commit")),
        "cancel",
        "commit",
    ),
    "session that closes before its connection commits": (
        Program(JOINED, (block("once", "write"), "close", "outer commit")),
        "raise",
        "end of request",
    ),
    "aborted transaction of a connection": (
        Program(
            JOINED,
            (block("once", "write"), "commit", block("try", "fail"), "close", "outer commit"),
        ),
        "raise",
        "end of request",
    ),
    "cancelled return to the pool": (
        Program(SESSION, (block("once", "write"), "rollback")),
        "cancel",
        "rollback",
    ),
    "commit of a session whose connection is lost": (
        Program(
            JOINED,
            (block("once", "write", block("try", "read")), "commit", "close", "outer commit"),
        ),
        "lose request",
        "read",
    ),
    "rollback to a savepoint that began in the call": (
        Program(
            IN_SAVEPOINT,
            (block("once", "write", "commit", "read"), "rollback", "close", "outer commit"),
        ),
        "raise",
        "end of request",
    ),
    "cancelled begin after the commit of a connection": (
        Program(CONNECTION, (*LOCKED_WRITE, "read"), ("write", "commit")),
        "cancel",
        "read",
    ),
    "cancelled question after the commit of a joined session": (
        Program(
            JOINED,
            (block("once", "hidden write", "commit"), "close", "outer commit"),
            ("rollback", "write", "commit", "close", "outer commit"),
        ),
        "cancel",
        "end of once",
    ),
    "cancelled question in a session with an unflushed object": (
        Program(SESSION, (block("begin", "call", block("try", block("once", "add"))),)),
        "cancel",
        "end of once",
    ),
}
"""The shortest programs of faults that have been found, each with the kind and the step of its disturbance."""


@pytest.mark.parametrize("name", FOUND_CASES)
@pytest.mark.parametrize(
    "setup", [on("postgres", each) for each in ("psycopg2", "psycopg_async", "asyncpg")]
)
def test_program_of_a_found_fault_keeps_the_four_properties(comparison, name):
    program, kind, step = FOUND_CASES[name]
    position = list_steps(program.root).index(step)
    kind = kind if kind in comparison.list_kinds() else "interrupt"
    for count in range(8 if kind == "cancel" else 1):
        comparison.check(program, Disturbance(kind, position, count))


@pytest.mark.parametrize(
    "later", [(), (block("try", block("begin")),)], ids=["at once", "after atomic"]
)
@pytest.mark.parametrize("setup", [on("mysql", "django"), on("postgres", "django")])
def test_lost_connection_of_django_is_not_refused_as_one_without_autocommit(comparison, later):
    failed_commit = block("try", block("begin", "write", block("try", "read")))
    program = Program(DJANGO, (failed_commit, *later, block("lock", "write")))
    comparison.check(program, Disturbance("lose request", list_steps(program.root).index("read")))
